import pytest

from elastic_train.config.keys import keys, value_of
from elastic_train.config.torchtitan_names import RENAMED
from tests.support.config_texts import load, refusal

pytestmark = pytest.mark.usefixtures("in_tmp_path")

ENABLED = '[fault_tolerance]\nenable = true\nsemi_sync_method = "diloco"\n'


@pytest.mark.parametrize(
    ("line", "key", "value"),
    [
        ("sync_steps = 40", "diloco.sync_every", 40),
        ("num_fragments = 4", "diloco.fragments", 4),
        ("fragment_sync_delay = 3", "diloco.overlap_steps", 3),
        ("min_replica_size = 2", "lighthouse.min_replicas", 2),
        ("group_size = 5", "orchestrator.replicas", 5),
        ('process_group = "nccl"', "diloco.backend", "nccl"),
        ("process_group_timeout_ms = 15000", "diloco.timeout_s", 15.0),
    ],
)
def test_an_alias_is_taken_as_our_key_with_a_note(line, key, value):
    loaded = load(f"{ENABLED}{line}\n[diloco]\n{'' if key == 'diloco.sync_every' else 'sync_every = 20'}")
    assert value_of(loaded.config, key) == value
    alias, given = line.split(" = ")
    assert any(note.startswith(f"fault_tolerance.{alias} = {given} is taken as {key} = ") for note in loaded.notes)
    assert getattr(loaded.config.fault_tolerance, alias) is None


def test_the_merge_weight_is_an_alias_too():
    loaded = load(f"{ENABLED}sync_steps = 20\nfragment_sync_delay = 2\nfragment_update_alpha = 0.5\n")
    assert loaded.config.diloco.merge_alpha == 0.5


@pytest.mark.parametrize(("given", "meant"), [("true", "int8"), ("false", "none")])
def test_should_quantize_sets_the_compression(given, meant):
    loaded = load(f"{ENABLED}sync_steps = 20\nshould_quantize = {given}\n")
    assert loaded.config.diloco.compression == meant
    assert loaded.config.fault_tolerance.should_quantize is None
    assert f'fault_tolerance.should_quantize = {given} is taken as diloco.compression = "{meant}"' in loaded.notes


def test_quantizing_and_compression_must_agree():
    text = f"{ENABLED}sync_steps = 20\nshould_quantize = true\n"
    assert load(f'{text}[diloco]\ncompression = "int8"\n').config.diloco.compression == "int8"
    assert 'is another name of diloco.compression, which is given as "bf16"' in refusal(
        f'{text}[diloco]\ncompression = "bf16"\n'
    )


def test_a_flag_switches_the_quantizing_of_the_file_off():
    text = f"{ENABLED}sync_steps = 20\nshould_quantize = true\n"
    assert load(text, {"fault_tolerance.should_quantize": "false"}).config.diloco.compression == "none"


def test_quantizing_is_not_for_torchfts_engine():
    torchft = '[diloco]\nengine = "torchft"\nweighting = "uniform"\n[peer_ckpt]\ntransport = "http"\n'
    text = f"{ENABLED}should_quantize = true\n{torchft}"
    assert refusal(text).endswith(
        ':4: diloco.compression = "int8" is not supported by diloco.engine = "torchft", which does not '
        'compress: set it to "none"'
    )


def test_the_replica_id_is_the_orchestrators():
    loaded = load(f"{ENABLED}sync_steps = 20\nreplica_id = 3\n")
    assert loaded.notes[-1] == (
        "set, but not in force: fault_tolerance.replica_id (the orchestrator numbers the replicas)"
    )


def test_a_group_size_of_zero_is_not_set():
    loaded = load(f"{ENABLED}sync_steps = 20\ngroup_size = 0\n")
    assert loaded.config.orchestrator.replicas == 2
    assert not any("group_size" in note for note in loaded.notes)


def test_alias_and_key_that_agree_are_fine():
    assert load(f"{ENABLED}sync_steps = 40\n[diloco]\nsync_every = 40\n").config.diloco.sync_every == 40


def test_alias_and_key_that_disagree_are_refused():
    message = refusal(f"{ENABLED}sync_steps = 40\n[diloco]\nsync_every = 20\n")
    assert message.endswith(
        ":4: fault_tolerance.sync_steps: fault_tolerance.sync_steps = 40 is another name of "
        "diloco.sync_every, which is given as 20; keep one of them"
    )


def test_a_flag_holds_over_an_alias_in_the_file():
    assert load(f"{ENABLED}sync_steps = 40\n", {"diloco.sync_every": "10"}).config.diloco.sync_every == 10


def test_an_alias_as_a_flag_holds_over_the_file():
    loaded = load(f"{ENABLED}[diloco]\nsync_every = 20\n", {"fault_tolerance.sync_steps": "40"})
    assert loaded.config.diloco.sync_every == 40


def test_fault_tolerance_can_be_enabled_by_a_flag():
    text = '[fault_tolerance]\nsemi_sync_method = "diloco"\nsync_steps = 40\n'
    assert load(text, {"fault_tolerance.enable": "true"}).config.diloco.sync_every == 40
    assert load(f"{text}enable = true\n", {"fault_tolerance.enable": "false"}).config.diloco.sync_every == 20


def test_a_missing_sync_steps_is_pointed_out():
    (note,) = load(ENABLED).notes
    assert note == (
        "fault_tolerance.sync_steps is not set, so diloco.sync_every = 20 holds (torchtitan's default was 5)"
    )


def test_aliases_that_are_not_in_force_are_accepted_with_a_note():
    loaded = load("[fault_tolerance]\nsync_steps = 40\nsemi_sync_method = 'local_sgd'\nshould_quantize = true\n")
    assert loaded.config.diloco.sync_every == 20
    assert loaded.config.fault_tolerance.sync_steps == 40
    assert loaded.notes == (
        "set, but not in force: fault_tolerance.semi_sync_method (replicas sync by DiLoCo only); "
        "fault_tolerance.sync_steps, fault_tolerance.should_quantize (only with fault_tolerance.enable = true)",
    )


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        (
            "group_size = false",
            "fault_tolerance.group_size wants an integer of at least 1, got false (boolean)",
        ),
        (
            'should_quantize = "int8"',
            'fault_tolerance.should_quantize wants true or false, got "int8" (string)',
        ),
        ("should_quantize = 1", "fault_tolerance.should_quantize wants true or false, got 1 (integer)"),
        ("sync_steps = 0", "fault_tolerance.sync_steps wants an integer of at least 1, got 0 (integer)"),
        ('sync_steps = "5"', 'fault_tolerance.sync_steps wants an integer of at least 1, got "5" (string)'),
        (
            'process_group_timeout_ms = "5"',
            'fault_tolerance.process_group_timeout_ms wants a number above 0, got "5" (string)',
        ),
        (
            'process_group = "mpi"',
            'fault_tolerance.process_group wants one of "auto", "gloo", "nccl", got "mpi" (string)',
        ),
    ],
)
def test_a_wrong_value_is_named_as_the_user_named_it(line, complaint):
    assert refusal(f"{ENABLED}{line}\n").endswith(f":4: {complaint}")


def test_the_tokenizers_old_name_is_taken_with_a_note():
    loaded = load('[model]\ntokenizer_path = "assets"\n')
    assert loaded.config.model.hf_assets_path == "assets"
    assert loaded.config.model.tokenizer_path is None
    assert loaded.notes == ('model.tokenizer_path = "assets" is taken as model.hf_assets_path = "assets"',)


def test_both_names_of_the_tokenizer_must_agree():
    assert "keep one of them" in refusal('[model]\ntokenizer_path = "a"\nhf_assets_path = "b"\n')


def test_names_of_torchtitans_first_toml_release_are_taken_over():
    loaded = load("""
        [training]
        compile = true
        seed = 7
        [lr_scheduler]
        lr_min = 0.1
        [checkpoint]
        enable_checkpoint = true
        last_save_model_weights_only = false
        [float8]
        filter_fqns = ["output"]
        """)
    config = loaded.config
    assert (config.compile.enable, config.debug.seed, config.lr_scheduler.min_lr_factor) == (True, 7, 0.1)
    assert (config.checkpoint.enable, config.checkpoint.last_save_model_only) == (True, False)
    assert config.quantize.linear.float8.filter_fqns == ("output",)
    assert loaded.notes[0].startswith(
        "names of another torchtitan release are taken as those of today: lr_scheduler.lr_min as "
    )
    assert "checkpoint.enable_checkpoint as checkpoint.enable" in loaded.notes[0]


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ("metrics.rank_0_only = false", "metrics.save_for_all_ranks", True),
        ("optimizer.fused = false", "optimizer.implementation", "foreach"),
        ("training.batch_size = 3", "training.local_batch_size", 3),
        ("profiler.profile_freq = 7", "profiling.profile_freq", 7),
    ],
)
def test_an_old_name_has_its_old_meaning(text, key, value):
    assert value_of(load(text).config, key) == value


@pytest.mark.parametrize(("name", "renamed"), RENAMED.items(), ids=RENAMED)
def test_every_old_name_is_no_current_key_and_maps_to_one(name, renamed):
    assert name not in keys()
    assert renamed.key in keys()


def test_a_wrong_value_of_an_old_name_is_named_as_the_user_named_it():
    assert refusal("training.compile = 1").endswith(":1: training.compile wants true or false, got 1 (integer)")


def test_an_old_name_and_the_new_one_must_agree():
    assert "is another name of compile.enable, which is given as true" in refusal(
        "training.compile = false\ncompile.enable = true"
    )


def test_a_key_that_is_gone_loads_where_it_changed_nothing():
    assert load('model.norm_type = "rmsnorm"\njob.use_for_integration_test = true').notes == ()
    assert refusal('model.norm_type = "layernorm"').endswith(
        ':1: model.norm_type = "layernorm" is gone: leave it out, as all models normalize by RMSNorm'
    )
    assert "set parallelism.pipeline_parallel_microbatch_size" in refusal(
        "[experimental]\npipeline_parallel_microbatches = 4"
    )


def test_torchtitans_fault_tolerance_file_loads():
    loaded = load(f"""
        {ENABLED}
        sync_steps = 10
        process_group_timeout_ms = 10000
        [job]
        custom_config_module = "torchtitan.components.ft.config"
        [comm]
        train_timeout_seconds = 15
        """)
    assert (loaded.config.diloco.sync_every, loaded.config.comm.train_timeout_seconds) == (10, 15)
    assert loaded.config.recovery.hang_timeout_s < 15
    assert (
        "recovery.hang_timeout_s = 13.5, and not its default 90.0: it must be shorter than comm.train_timeout_seconds"
        in loaded.notes
    )
