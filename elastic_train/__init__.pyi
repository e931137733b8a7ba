from elastic_train.api.handle import RunHandle, run, start
from elastic_train.api.result import ChangeRefused, Result, RunFailed
from elastic_train.api.script import ScriptRun, join
from elastic_train.api.trainer import Trainer as Trainer
from elastic_train.config import ConfigError, EnvironmentProblem

__all__ = [
    "ChangeRefused",
    "ConfigError",
    "EnvironmentProblem",
    "Result",
    "RunFailed",
    "RunHandle",
    "ScriptRun",
    "join",
    "run",
    "start",
]
__version__: str
