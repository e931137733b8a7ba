"""What a run is told: one frozen config, read from TOML, flags and torchft's environment, checked before
anything starts.

Nothing here imports torch, so that a wrong config is answered at once.
"""

from elastic_train.config.derived import digest
from elastic_train.config.errors import ConfigError, EnvironmentProblem
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.config.keys import to_toml
from elastic_train.config.load import Loaded, load_config
from elastic_train.config.schema import (
    DashboardConfig,
    DilocoConfig,
    FaultsConfig,
    LighthouseConfig,
    OrchestratorConfig,
    PeerCkptConfig,
    RecoveryConfig,
    RunConfig,
    SchedulerConfig,
)
from elastic_train.config.torchtitan_schema import (
    ActivationCheckpointConfig,
    CheckpointConfig,
    CommConfig,
    CompileConfig,
    DataLoaderConfig,
    DebugConfig,
    ExperimentalConfig,
    FaultToleranceConfig,
    JobConfig,
    LRSchedulerConfig,
    MemoryEstimationConfig,
    MetricsConfig,
    ModelConfig,
    OptimizerConfig,
    ParallelismConfig,
    ProfilingConfig,
    QuantizeConfig,
    TrainingConfig,
    ValidationConfig,
)

__all__ = [
    "ActivationCheckpointConfig",
    "CheckpointConfig",
    "CommConfig",
    "CompileConfig",
    "ConfigError",
    "DashboardConfig",
    "DataLoaderConfig",
    "DebugConfig",
    "DilocoConfig",
    "EnvironmentProblem",
    "ExperimentalConfig",
    "FaultSpec",
    "FaultToleranceConfig",
    "FaultsConfig",
    "JobConfig",
    "LRSchedulerConfig",
    "LighthouseConfig",
    "Loaded",
    "MemoryEstimationConfig",
    "MetricsConfig",
    "ModelConfig",
    "OptimizerConfig",
    "OrchestratorConfig",
    "ParallelismConfig",
    "PeerCkptConfig",
    "ProfilingConfig",
    "QuantizeConfig",
    "RecoveryConfig",
    "RunConfig",
    "SchedulerConfig",
    "TrainingConfig",
    "ValidationConfig",
    "digest",
    "load_config",
    "to_toml",
]
