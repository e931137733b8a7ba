"""torchtitan's sections, with the names, types and defaults of its last TOML release (v0.2.2).

Existing torchtitan files load unchanged. Where a default differs, its docstring gives the reason. Features that
torchtitan dropped are accepted while switched off: see `key_conditions`. More sections are in `model.schema`
and `legacy_schema`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from elastic_train.config.section import (
    Count,
    Decay,
    Fraction,
    Function,
    Name,
    NonNegative,
    Positive,
    PositiveInt,
    StringLists,
    Strings,
    section,
)
from elastic_train.config.source_schema import Sources

OPEN_LENGTH = 2**53
"""The ``training.steps`` of a script that decides its length itself. Until it has, the run seems endless."""


@section
class JobConfig:
    """Description and output folder of the run."""

    config_file: str | None = None
    """The config file; named on the command line instead."""

    dump_folder: Name = "./outputs"
    """Folder under which every run gets a folder of its own."""

    description: str = "default job"
    """Free text about the run, stored with the config in its folder."""

    print_config: bool = False
    """Write the whole resolved config to the log at the start."""

    save_config_file: str | None = None
    """Further file, under the run's folder, to save the trainer's config into; replica N > 0 writes
    `<stem>.replica_N<suffix>` beside it."""

    custom_config_module: str = ""
    """Python module that extends torchtitan's own config."""

    script: Strings = ()
    """Experimental: a Python file with a training loop of your own, and its arguments. It takes the place of
    torchtitan's trainer. `elastic-train launch` sets it."""


@section
class ProfilingConfig:
    """Profiler traces and memory snapshots."""

    enable_profiling: bool = False
    """Record traces with torch's profiler."""

    save_traces_folder: Name = "profile_traces"
    """Where the traces go, under the run's folder."""

    profile_freq: PositiveInt = 10
    """Inner steps from one profiling cycle to the next."""

    profiler_active: PositiveInt = 1
    """Inner steps that are recorded in each cycle."""

    profiler_warmup: Count = 3
    """Inner steps in each cycle in which the profiler runs but records nothing."""

    enable_memory_snapshot: bool = False
    """Record snapshots of the accelerator's memory."""

    save_memory_snapshot_folder: Name = "memory_snapshot"
    """Where the memory snapshots go, under the run's folder."""


@section
class MetricsConfig:
    """Logging of training metrics."""

    log_freq: PositiveInt = 10
    """Inner steps from one logged step to the next; the first is always logged."""

    enable_tensorboard: bool = False
    """Write TensorBoard files."""

    disable_color_printing: bool = False
    """Print without colours."""

    save_tb_folder: Name = "tb"
    """Where the TensorBoard files go, under the run's folder."""

    save_for_all_ranks: bool = False
    """Write metrics of every rank, not only of the one that has the loss."""

    enable_wandb: bool = False
    """Send metrics to Weights & Biases, which reads its settings from its usual environment variables."""


@section
class OptimizerConfig:
    """The inner optimizer, which every replica steps by itself."""

    name: Literal["Adam", "AdamW", "Muon"] | Function = "AdamW"
    """Which optimizer. Muon trains the matrices of the layers, and leaves embeddings, output layer, norms and biases to
    AdamW. Its updates are scaled to the size of AdamW's, so optimizer.lr and optimizer.weight_decay serve both.
    A function (experimental) gets the parameter groups and lr, and returns a torch optimizer."""

    lr: NonNegative = 8e-4
    """Peak learning rate, reached after the warmup. Unless it is set, a run from trained weights chooses it from the
    model's width, and a resumed run keeps its own."""

    beta1: Decay = 0.9
    """Adam's decay rate of the first moment, the mean of the gradients. Muon's momentum is always 0.95."""

    beta2: Decay = 0.95
    """Adam's decay rate of the second moment, the mean of the squared gradients."""

    eps: NonNegative = 1e-8
    """Added to Adam's denominator against division by zero."""

    weight_decay: NonNegative = 0.1
    """Weight decay of the inner optimizer."""

    decay_norms_and_embeddings: bool = True
    """Apply weight decay to all parameters; false: not to norms, biases and embeddings, tied ones included."""

    stochastic_rounding: bool | None = None
    """Keep updates that are too small for bfloat16, by rounding them up or down at random; false: round to the nearest
    number, so that norms never learn. Not set: true, but a resumed run goes on as it began."""

    implementation: Literal["for-loop", "foreach", "fused"] = "fused"
    """How Adam's step is computed: one fused kernel, horizontally fused, or parameter by parameter."""

    early_step_in_backward: bool = False
    """Step each parameter as soon as its gradient is there."""


@section
class LRSchedulerConfig:
    """Schedule of the inner learning rate: warmup, stable, decay."""

    warmup_steps: Count = 200
    """Inner steps over which the learning rate rises to optimizer.lr; at most the whole schedule. Unless it is set,
    a run that chooses its rate takes a tenth of the schedule, up to 1,000 steps, and so does one whose training.epochs
    are under 400 steps. A resumed run keeps its own."""

    total_steps: PositiveInt | None = None
    """Length of the schedule in inner steps, after which its final rate holds; not set: training.steps."""

    decay_ratio: Fraction | None = None
    """Final fraction of the schedule in which the learning rate decays; not set: all after the warmup."""

    decay_type: Literal["linear", "sqrt", "cosine"] = "linear"
    """Shape of the decay."""

    min_lr_factor: Fraction = 0.0
    """Final learning rate, as a fraction of optimizer.lr."""


@section
class ParallelismConfig:
    """Parallelism inside one replica. The product of the degrees is orchestrator.procs_per_replica."""

    data_parallel_replicate_degree: PositiveInt = 1
    """Copies of the sharded model inside a replica (HSDP)."""

    data_parallel_shard_degree: int = -1
    """Ranks over which the parameters are sharded (FSDP); -1: all that the other degrees leave."""

    fsdp_reshard_after_forward: Literal["default", "always", "never"] = "default"
    """Whether gathered parameters are freed after the forward pass; default: where it pays."""

    enable_fsdp_symm_mem: bool = False
    """FSDP's collectives use symmetric memory. Of NVIDIA's GPUs it needs an H100 or newer."""

    tensor_parallel_degree: PositiveInt = 1
    """Ranks that share each layer's matrices."""

    disable_loss_parallel: bool = False
    """Compute the loss on gathered logits under tensor parallelism."""

    enable_async_tensor_parallel: bool = False
    """Overlap the collectives of tensor parallelism with its matrix products; needs a compiled model."""

    pipeline_parallel_degree: PositiveInt = 1
    """Ranks over which the layers are split into stages."""

    module_fqns_per_model_part: StringLists | None = None
    """Modules of each pipeline stage, in the order tok_embeddings, layers.0 and so on, norm, lm_head; not set: split by
    the number of layers."""

    pipeline_parallel_first_stage_less_layers: Count = 1
    """Layers taken off the first stage, because it also holds the embedding."""

    pipeline_parallel_last_stage_less_layers: Count = 1
    """Layers taken off the last stage, because it also holds the output layer."""

    pipeline_parallel_layers_per_stage: PositiveInt | None = None
    """Layers in each stage; not set: derived from the schedule and the number of stages."""

    pipeline_parallel_schedule: Name = "1F1B"
    """One of torch's schedules. One stage on each rank: 1F1B, GPipe. Two: ZBVZeroBubble, DualPipeV. Two or more:
    Interleaved1F1B, InterleavedZeroBubble, LoopedBFS. From a file: PipelineScheduleSingle, PipelineScheduleMulti."""

    pipeline_parallel_schedule_csv: str = ""
    """CSV file with a custom schedule in torch's format, which every host must see; empty: none."""

    pipeline_parallel_microbatch_size: PositiveInt = 1
    """Sequences in one micro-batch of the pipeline."""

    pipeline_parallel_expert_parallel_overlap: bool = True
    """Overlap expert and pipeline communication."""

    context_parallel_degree: PositiveInt = 1
    """Ranks that share each sequence."""

    context_parallel_load_balancer: Literal["headtail", "ptrr", ""] = "headtail"
    """How a sequence is split among the ranks so that each has equal work; empty: in order."""

    context_parallel_rotate_method: Literal["allgather", "alltoall"] = "allgather"
    """How keys and values travel between those ranks."""

    expert_parallel_degree: PositiveInt = 1
    """Ranks that share the experts."""

    expert_tensor_parallel_degree: PositiveInt = 1
    """Ranks that share each expert's matrices."""

    expert_parallel_comm_backend: Literal["standard", "deepep", "hybridep", "minimal_async_ep"] = "standard"
    """How tokens travel to experts: by all-to-all, by DeepEP 2, by DeepEP's branch for NVLink 72, or by torchtitan's
    own kernels in symmetric memory."""


@section
class CheckpointConfig:
    """Checkpoints on a disk or an object store, for ``elastic-train run --resume``. A restarted replica does not read
    them: it gets its state from a peer."""

    enable: bool = True
    """Write a checkpoint every checkpoint.interval steps, and at least every 30 minutes. The final state is always
    written."""

    enable_ft_dataloader_checkpoints: bool = True
    """Save the positions in the data as well."""

    folder: Name = "checkpoint"
    """Folder for checkpoints, under the run's folder, or an s3:// or gs:// URL, with which hosts need share no
    folder."""

    interval: PositiveInt = 500
    """Inner steps between checkpoints. The lowest-numbered replica in the quorum takes each at the next outer sync, and
    writes it in the background."""

    initial_load_path: str | None = None
    """Initial weights of a new run, as for fine-tuning, regardless of checkpoint.enable: checkpoint/step-<n> in a run's
    folder or at a URL, or with checkpoint.initial_load_in_hf a folder in Hugging Face's format."""

    initial_load_model_only: bool = True
    """Load only the parameters from checkpoint.initial_load_path."""

    initial_load_in_hf: bool = False
    """The initial weights are in Hugging Face's format. Their default path is model.hf_assets_path."""

    initial_load_in_hf_quantized: bool = False
    """The initial weights are quantized."""

    last_save_model_only: bool = False
    """Save only the parameters in the final checkpoint, from which no run can then be resumed. A 16-bit
    checkpoint.export_dtype makes true the default."""

    last_save_in_hf: bool = False
    """Write the last state in Hugging Face's format as well, to hf/ in the run's folder."""

    export_dtype: Literal["float16", "bfloat16", "float32"] = "float32"
    """Type of the parameters in the final checkpoint."""

    async_mode: Literal["disabled", "async", "async_with_pinned_mem"] = "disabled"
    """How torchtitan overlapped saving with training."""

    keep_latest_k: Count = 2
    """How many checkpoints to keep; 0: all. The default is 10, as in torchtitan, for a config that sets
    checkpoint.enable. It counts over the requeues of one job, but never deletes from a run that was named with
    --resume. Up to two from before spikes of the loss stay as well."""

    load_step: int = -1
    """With --resume: the step of the checkpoint to go on from; -1: the newest. It holds for this start only, and the
    run's config.toml has -1."""

    exclude_from_loading: Strings = ()
    """Parts of the state that loading leaves out."""

    enable_first_step_checkpoint: bool = False
    """Save after the first step too."""

    create_seed_checkpoint: bool = False
    """Only write the initial parameters, then end."""

    load_only: bool = False
    """Load but never save."""


@section
class ActivationCheckpointConfig:
    """Activation checkpointing: recompute activations in the backward pass, to save memory."""

    mode: Literal["selective", "full", "memory_budget", "none"] = "selective"
    """Recompute some operations, whole layers, the compiler's choice within a memory budget, or nothing."""

    selective_ac_option: str = "op"
    """Policy of the selective mode: op selects by operation. torchtitan dropped its former default 2, every second
    layer. A number is treated as op, with the same results and different memory use."""

    per_op_sac_force_recompute_mm_shapes_by_fqns: Strings = ("moe.router.gate",)
    """Modules whose matrix products are always recomputed."""

    early_stop: bool = False
    """Stop recomputing once all needed activations exist."""

    memory_budget: Fraction = 0.5
    """0 saves the most memory, 1 the most time."""

    visualize_memory_budget_pareto: bool = False
    """Plot the cost of each memory budget."""

    preserve_rng_state: bool = True
    """Recompute with the same random numbers."""

    determinism_check: str = "default"
    """How torch compares recomputed tensors; see torch.utils.checkpoint."""

    debug: bool = False
    """Record the recomputed operations, which is slow."""


@section
class CompileConfig:
    """torch.compile."""

    enable: bool = False
    """Compile the components below."""

    components: Annotated[tuple[Literal["model", "loss"], ...], Field(strict=False)] = ("model", "loss")
    """Components to compile: model, loss or both."""

    backend: Name = "inductor"
    """The compiler's backend."""


@section
class CommConfig:
    """Communication between the ranks of one replica."""

    init_timeout_seconds: PositiveInt = 300
    """Timeout of one collective until the first inner step is done."""

    train_timeout_seconds: PositiveInt = 100
    """Upper limit of recovery.hang_timeout_s. The watchdog ends a collective that hangs, so raise that key for slow
    steps."""

    trace_buf_size: Count = 20000
    """Entries in torch's flight recorder; 0: off, as on a CPU whatever the value."""

    save_traces_folder: Name = "comm_traces"
    """Where the flight recorder writes, under the run's folder."""

    save_traces_file_prefix: str = "rank_"
    """Prefix of the flight recorder's folders: `<prefix>_quorum_<number>/`, with a file for each rank."""

    mode: Literal["default", "fake_backend", "local_tensor"] = "default"
    """Real communication, or one of torchtitan's dry runs."""


@section
class DebugConfig:
    """Seed, determinism, and aids for tests."""

    seed: Count | None = None
    """Random seed of the run; not set: drawn once at the start and recorded in the run's folder. It does not change
    the order of the data: training.shuffle_seed does."""

    deterministic: bool = False
    """Use only operations that give the same result every time."""

    deterministic_warn_only: bool = False
    """Warn instead of failing when an operation has no deterministic version."""

    moe_force_load_balance: bool = False
    """Route tokens to experts round-robin."""

    min_step_s: NonNegative = 0.0
    """Minimum seconds per inner step. A sleep stands in for the accelerator, so that replicas can share a few cores as
    if each had its own. Overhead is never measured with it."""


@section
class DataLoaderConfig:
    """How a replica reads its part of the data."""

    num_workers: Count = 0
    """Processes that prepare data."""

    persistent_workers: bool = False
    """Keep those processes from one epoch to the next."""

    pin_memory: bool = False
    """Put batches into page-locked memory, from which an accelerator copies faster."""

    prefetch_factor: PositiveInt | None = None
    """Batches that each of those processes prepares ahead."""

    virtual_shards: PositiveInt = 64
    """Number of data shards. A new run rounds it up to a multiple of its readers, the data-parallel ranks of all
    replicas. It also raises the default so that orchestrator.max_replicas have three for each reader, or one if the
    data is streamed; and up to 2,048 for DiLoCo on short sequences of a text, so that a replica reads many documents
    at a time. Each shard has its own position, so a resumed run keeps the number."""

    log_samples: bool = False
    """Log every drawn sample in the run's folder. scripts/check_samples.py can then check that each was trained on
    exactly once."""


@section
class TrainingConfig:
    """Dataset, batch size, precision and number of inner steps."""

    dataset: Name = "stdlib"
    """Training data: stdlib, the embedded corpus of the Python standard library's sources, which needs no
    download; a file or a folder of text (.txt, .md, .py), JSON (.jsonl, .ndjson, .json) or CSV (.csv, .tsv), which may
    be compressed, or of .parquet or .arrow files; token files: Megatron's .bin with its .idx, or flat arrays of uint16
    or uint32 (.bin, .npy, .ds); a dataset on the Hugging Face hub, as org/name; or torchtitan's c4, c4_test,
    c4_validation. A file or folder may be an s3:// or gs:// URL. Records hold a text, a conversation, or a question
    and its answer. For several datasets, see training.sources. torchtitan's default is c4_test."""

    dataset_path: str = ""
    """Location of c4, c4_test or c4_validation, only for these; empty: the default one."""

    dataset_column: Name = "text"
    """The field or column that has the text or the conversation; or those of a question and its answer, as in
    "problem,solution". Without a field text, the usual layouts for fine-tuning are found by themselves."""

    dataset_split: str = ""
    """The split of a folder or hub dataset; all: every split. Empty: train, and a folder's files of no split."""

    dataset_subset: str = ""
    """The subset of a folder or hub dataset, such as en; empty: the default one."""

    dataset_files: str = ""
    """A pattern for the files to read in a folder or hub dataset, such as *.txt or en/*; empty: all."""

    sources: Sources = ()
    """A mixture of datasets with weights, in place of training.dataset and the five keys after it. A file has a table
    [[training.sources]] for each; the flag takes '[{dataset = "web/", weight = 2}, {dataset = "code/"}]'."""

    shuffle_seed: Count = 0
    """Seed of the order of the training data, independent of debug.seed. A resumed run keeps the order that it began
    with."""

    local_batch_size: PositiveInt = 8
    """Sequences in one forward pass of one data-parallel rank."""

    global_batch_size: int = -1
    """Sequences in one inner step of one replica, with gradient accumulation if needed; -1: one pass per rank."""

    seq_len: PositiveInt = 2048
    """Tokens in a sequence."""

    loss: Function | None = None
    """Experimental: gets logits and labels, and returns the sum of the tokens' losses. Unset: cross-entropy, which
    the held-out loss always is."""

    max_norm: Positive = 1.0
    """Gradient clipping: the maximum gradient norm."""

    steps: PositiveInt = 10000
    """Inner steps of the whole run, counted once for all replicas. With job.script they are those of each of its loops,
    and without this key the script decides."""

    epochs: Positive | None = None
    """Passes of all replicas together over the training data, in place of training.steps; a flag for one overrides the
    other in the file. The run counts the steps at its start, and stores those. An epoch of a mixture is as many tokens
    as its sources have together, shared by their weights. Not for streamed data. A resumed run keeps its steps unless
    this value changes."""

    enable_cpu_offload: bool = False
    """Keep parameters, gradients and optimizer state in host memory."""

    dtype: Literal["bfloat16", "float32"] = "float32"
    """Type of parameters, gradients and optimizer state."""

    mixed_precision_param: Literal["bfloat16", "float32"] = "bfloat16"
    """Type that parameters are cast to for forward and backward; on a CPU always float32."""

    mixed_precision_reduce: Literal["float32"] = "float32"
    """Type in which gradients are reduced inside the replica."""

    gc_freq: PositiveInt = 50
    """Inner steps between Python's garbage collections."""

    gc_debug: bool = False
    """Collect garbage in every step and report reference cycles."""

    dataloader: DataLoaderConfig = DataLoaderConfig()
    """How a replica reads its part of the data."""


@section
class ValidationConfig:
    """The held-out loss of the shared model. One replica evaluates for all."""

    enable: bool = False
    """Evaluate during training."""

    holdout: Decay = 0.0
    """Share of the training documents to keep out of training and to evaluate on, such as 0.01. Above 0 it turns
    validation.enable on. A dataset with too few documents is trained on whole, with a note. A resumed run must keep
    the share."""

    dataset: Name = "c4_validation"
    """Separate held-out data, in the same forms as training.dataset. With validation.holdout it is read only if this
    key or one of the next five differs from its default."""

    dataset_path: str = ""
    """Location of c4, c4_test or c4_validation, only for these; empty: the default one."""

    dataset_column: Name = "text"
    """The field or column that has the text."""

    dataset_split: str = ""
    """The split of a folder or hub dataset; all: every split. Empty: a folder's validation split, else its test split;
    on the hub, train."""

    dataset_subset: str = ""
    """The subset of a folder or hub dataset; empty: the default one."""

    dataset_files: str = ""
    """A pattern for the files to read in a folder or hub dataset; empty: all."""

    local_batch_size: PositiveInt | None = None
    """Sequences in one pass of one data-parallel rank; torchtitan evaluates with training.local_batch_size,
    so it is that or not set."""

    seq_len: PositiveInt | None = None
    """Tokens in a sequence; torchtitan evaluates with training.seq_len, so it is that or not set."""

    freq: PositiveInt = 10
    """Inner steps between evaluations. Each runs right after the first outer sync at which it is due. The starting
    weights and the last state are always evaluated."""

    steps: int = -1
    """Batches per rank in one evaluation, always the same ones; -1: all of validation.dataset, or about 128
    sequences of what validation.holdout holds out. The other replicas wait for it, unless diloco.grace_s is set or
    diloco.interval is "time". The evaluation is aborted at 0.8 of recovery.evaluate_hang_timeout_s."""

    dataloader: DataLoaderConfig = DataLoaderConfig()
    """How that data is read."""
