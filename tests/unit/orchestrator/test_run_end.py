import pytest

from elastic_train.orchestrator.run_end import RunResult


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (RunResult(status="succeeded"), 0),
        (RunResult(status="failed", cause="comm_error"), 1),
        (RunResult(status="failed"), 1),
        (RunResult(status="failed", cause="config_error"), 2),
        (RunResult(status="interrupted"), 130),
    ],
)
def test_exit_codes(end: RunResult, code: int) -> None:
    assert end.exit_code == code
