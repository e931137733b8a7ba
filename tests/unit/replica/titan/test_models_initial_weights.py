"""The weights of a new model, as one rank of any layout draws them: a fake process group needs no peers."""

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.testing._internal.distributed.fake_pg import FakeStore
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.distributed import ParallelDims
from torchtitan.distributed.utils import get_spmd_backend, set_spmd_backend
from torchtitan.models import llama3

from elastic_train.config import (
    ActivationCheckpointConfig,
    DebugConfig,
    ModelConfig,
    OrchestratorConfig,
    ParallelismConfig,
    RunConfig,
    TrainingConfig,
)
from elastic_train.config.model.checks import unsupported_layout
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.replica.titan.models import Normal, draw_by_position, model_spec, normal_part
from elastic_train.replica.titan.translate import translate

SEED = 7
STANDARD = Normal(mean=0.0, std=1.0)


@contextlib.contextmanager
def drawn(ranks: int, rank: int, seed: int = SEED, **settings: Any) -> Iterator[dict[str, torch.Tensor]]:
    """The parameters of a tiny model that a rank has, by name."""
    sections = {
        "parallelism": ParallelismConfig(**{k: v for k, v in settings.items() if k.endswith("_degree")}),
        "training": TrainingConfig(dtype=settings.get("dtype", "float32"), local_batch_size=2, seq_len=64),
        "activation_checkpoint": ActivationCheckpointConfig(mode=settings.get("checkpointing", "none")),
    }
    family, flavor = settings.get("model", "llama3 tiny").split()
    sections["model"] = ModelConfig(name=family, flavor=flavor, hf_assets_path="/x")
    config = RunConfig(debug=DebugConfig(seed=seed), **sections)
    titan = translate(config, slot=0, run_dir=Path("/x"), new_weights=settings.get("new_weights", True))
    backend_before = get_spmd_backend()
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        set_spmd_backend(titan.parallelism.spmd_backend)
        dims = ParallelDims.from_config(titan.parallelism, ranks)
        titan.model_spec.model.update_from_config(config=titan)
        with torch.device("meta"):
            model = titan.model_spec.model.build().to(getattr(torch, settings.get("dtype", "float32")))
        how = {
            "parallel_dims": dims,
            "training": titan.training,
            "parallelism": titan.parallelism,
            "compile_config": titan.compile,
            "ac_config": titan.activation_checkpoint,
            "dump_folder": "/x",
        }
        parts = [model]
        if dims.pp_enabled:
            _, parts, _, _ = titan.model_spec.pipelining_fn(
                model,
                **how,
                device=torch.device("cpu"),
                model_config=titan.model_spec.model,
                parallelize_fn=titan.model_spec.parallelize_fn,
                loss_fn=nn.functional.cross_entropy,
            )
        else:
            titan.model_spec.parallelize_fn(model, **how)
        for part in parts:
            part.to_empty(device="cpu")
            with torch.no_grad():
                part.init_weights()
        yield {canonical_fqn(name): value.detach() for part in parts for name, value in part.named_parameters()}
    finally:
        set_spmd_backend(backend_before)
        dist.destroy_process_group()
        # It would hand this rank's mesh to the next rank that this process plays.
        _clear_sharding_prop_cache()


@pytest.fixture(scope="module")
def unsharded() -> dict[str, torch.Tensor]:
    """All weights, as the only rank has them."""
    with drawn(1, 0) as parameters:
        return {name: value.to_local().clone() for name, value in parameters.items() if isinstance(value, DTensor)}


@pytest.mark.parametrize(
    ("ranks", "rank", "settings"),
    [
        (2, 1, {}),
        (5, 4, {}),
        (4, 3, {"data_parallel_replicate_degree": 2}),
        (6, 5, {"tensor_parallel_degree": 2}),
        (2, 1, {"pipeline_parallel_degree": 2}),
        (8, 7, {"pipeline_parallel_degree": 2, "tensor_parallel_degree": 2}),
        (3, 2, {"checkpointing": "full"}),
        (7, 2, {"dtype": "bfloat16"}),
    ],
)
def test_a_rank_has_its_part_of_the_same_weights(
    unsharded: dict[str, torch.Tensor], ranks: int, rank: int, settings: dict[str, Any]
) -> None:
    with drawn(ranks, rank, **settings) as parameters:
        assert parameters.keys() <= unsharded.keys()
        if "pipeline_parallel_degree" in settings:
            assert "lm_head.weight" in parameters
            assert "tok_embeddings.weight" not in parameters
        else:
            assert parameters.keys() == unsharded.keys()
        for name, value in parameters.items():
            assert isinstance(value, DTensor)
            expected = distribute_tensor(unsharded[name], value.device_mesh, value.placements, src_data_rank=None)
            assert torch.equal(value.to_local(), expected.to_local().to(value.dtype)), name


@pytest.mark.parametrize("model", ["qwen3 tiny_moe", "deepseek_v3 tiny", "gpt_oss tiny"])
def test_experts_biases_and_sinks_are_the_same_in_any_sharding(model: str) -> None:
    with drawn(1, 0, model=model) as parameters:
        unsharded = {name: value.to_local().clone() for name, value in parameters.items()}
    experts = torch.cat([value.flatten(1)[:, :64] for name, value in unsharded.items() if "inner_experts" in name])
    assert len(torch.unique(experts, dim=0)) == len(experts)

    layouts = [(3, {}), (4, {"tensor_parallel_degree": 2}), (8, {"expert_parallel_degree": 4})]
    for ranks, degrees in layouts:
        with drawn(ranks, ranks - 2, model=model, **degrees) as parameters:
            assert parameters.keys() == unsharded.keys()
            for name, value in parameters.items():
                expected = distribute_tensor(unsharded[name], value.device_mesh, value.placements, src_data_rank=None)
                assert torch.equal(value.to_local(), expected.to_local()), (degrees, name)


@pytest.mark.parametrize(
    ("ranks", "degrees", "is_refused"),
    [
        (6, {}, True),
        (8, {}, False),
        (6, {"expert_parallel_degree": 2}, True),
        (6, {"tensor_parallel_degree": 2}, False),
        (10, {"tensor_parallel_degree": 2}, True),
        (9, {"data_parallel_replicate_degree": 3}, True),
        (12, {"data_parallel_replicate_degree": 3}, False),
    ],
)
def test_the_config_refuses_what_fsdp_cannot_shard(ranks: int, degrees: dict[str, int], is_refused: bool) -> None:
    config = RunConfig(
        model=ModelConfig(name="qwen3", flavor="tiny_moe"),
        parallelism=ParallelismConfig(**degrees),
        orchestrator=OrchestratorConfig(procs_per_replica=ranks),
    )
    assert bool(unsupported_layout(config)) == is_refused

    # torch 2.16 shards these too. The config cannot know the torch of the hosts.
    fails = is_refused and torch.__version__ < "2.16"
    outcome = pytest.raises(NotImplementedError, match="uneven sharding") if fails else contextlib.nullcontext()
    with outcome, drawn(ranks, 0, model="qwen3 tiny_moe", **degrees):
        pass


@pytest.mark.parametrize(("ranks", "tensor"), [(1, 1), (2, 1), (4, 2)])
def test_tied_weights_are_one_parameter(ranks: int, tensor: int) -> None:
    with drawn(ranks, 0, model="qwen3 tiny", tensor_parallel_degree=tensor) as parameters:
        # named_parameters() lists a parameter once.
        assert "lm_head.weight" not in parameters
        assert parameters["tok_embeddings.weight"].to_local().std().item() == pytest.approx(0.02, rel=0.05)


@pytest.mark.parametrize(("flavor", "squares"), [("tiny", 133748.8995351234), ("debugmodel", 530880.1627777221)])
def test_a_seed_gives_the_weights_of_the_first_release(flavor: str, squares: float) -> None:
    model = model_spec(FLAVORS["llama3"][flavor]).model.build()
    draw_by_position(model, SEED)
    model.init_weights()

    assert sum(value.double().square().sum().item() for value in model.parameters()) == pytest.approx(squares, rel=1e-9)


def test_another_seed_gives_other_weights(unsharded: dict[str, torch.Tensor]) -> None:
    with drawn(1, 0, seed=SEED + 1) as parameters:
        same = {name for name, value in parameters.items() if torch.equal(value.full_tensor(), unsharded[name])}

    assert same == {name for name in unsharded if "norm" in name}


def test_no_two_rows_are_equal(unsharded: dict[str, torch.Tensor]) -> None:
    rows = torch.cat([value for value in unsharded.values() if value.dim() == 2 and value.shape[1] == 64])

    assert len(rows) > 2 * 2048
    assert len(torch.unique(rows, dim=0)) == len(rows)


def test_weights_are_nan_until_they_are_loaded() -> None:
    with drawn(2, 1, new_weights=False) as parameters:
        assert all(value.to_local().isnan().all() for value in parameters.values())


def test_weights_are_distributed_as_torchtitans_own() -> None:
    torch.manual_seed(0)
    spec = llama3.model_registry("debugmodel")
    theirs, ours = spec.model.build(), model_spec(FLAVORS[spec.name]["debugmodel"]).model.build()
    theirs.init_weights()
    draw_by_position(ours, SEED)
    ours.init_weights()

    for (name, value), (_, expected) in zip(ours.named_parameters(), theirs.named_parameters(), strict=True):
        spread = expected.std().item()
        assert value.std().item() == pytest.approx(spread, rel=0.02), name
        assert value.mean().item() == pytest.approx(expected.mean().item(), abs=0.02 * spread), name
        assert value.abs().max().item() == pytest.approx(expected.abs().max().item(), rel=0.3), name


def test_a_drawn_part_equals_that_slice_of_the_full_matrix() -> None:
    """Places before, on and behind the borders of the tiles that are drawn together."""
    unsharded = normal_part(STANDARD, (1, 2), (0, 0), (300, 2100))

    for first, last in (((0, 0), (1, 1)), ((127, 1023), (129, 1025)), ((128, 1024), (256, 2048)), ((5, 0), (300, 7))):
        size = tuple(np.subtract(last, first))
        assert np.array_equal(
            normal_part(STANDARD, (1, 2), first, size), unsharded[first[0] : last[0], first[1] : last[1]]
        )
    assert normal_part(STANDARD, (1, 2), (300, 0), (0, 64)).shape == (0, 64)


def test_tiles_and_keys_have_numbers_of_their_own() -> None:
    unsharded = normal_part(STANDARD, (1, 2), (0, 0), (256, 2048))
    others = [normal_part(STANDARD, key, (0, 0), (128, 1024)) for key in ((1, 3), (2, 2))]
    tiles = [*others, unsharded[:128, :1024], unsharded[128:, :1024], unsharded[:128, 1024:], unsharded[128:, 1024:]]

    assert len({tile.tobytes() for tile in tiles}) == len(tiles)


def test_a_truncated_normal_redraws_values_outside_its_range() -> None:
    part = normal_part(Normal(mean=1.0, std=2.0, low=-1.0, high=3.0), (1,), (0, 0), (128, 1024))

    assert -1.0 <= part.min() < -0.99
    assert 2.99 < part.max() <= 3.0
    # Of a normal distribution that is cut off one standard deviation from its mean.
    assert part.std() == pytest.approx(2 * 0.5396, rel=0.01)


def test_an_initialiser_that_is_not_known_is_refused() -> None:
    model = model_spec(FLAVORS["llama3"]["tiny"]).model.build()
    model.lm_head._param_init = {"weight": partial(nn.init.uniform_, a=-1.0)}

    with pytest.raises(TypeError, match=r"lm_head\.weight has an initialiser that cannot be drawn by position"):
        draw_by_position(model, SEED)
