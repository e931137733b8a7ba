"""torchtitan's sections that name data: [training] and [validation], with their data loaders."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Decay, Name, Positive, PositiveInt, section
from elastic_train.config.source_schema import Sources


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
    replicas. Each shard has its own position, so a resumed run keeps the number."""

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
    c4_validation. A file or folder may be an s3:// or gs:// URL. Records hold a text, or a conversation in a column
    messages. For several datasets, see training.sources. torchtitan's default is c4_test."""

    dataset_path: str = ""
    """Location of c4, c4_test or c4_validation, only for these; empty: the default one."""

    dataset_column: Name = "text"
    """The field or column that has the text or the conversation."""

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

    max_norm: Positive = 1.0
    """Gradient clipping: the maximum gradient norm."""

    steps: PositiveInt = 10000
    """Inner steps of the whole run, counted once for all replicas."""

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
    validation.enable on. A resumed run must keep it."""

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
    sequences of what validation.holdout holds out. If they take longer than an interval, the other replicas wait. The
    evaluation is aborted at 0.8 of recovery.evaluate_hang_timeout_s."""

    dataloader: DataLoaderConfig = DataLoaderConfig()
    """How that data is read."""
