import pytest

from elastic_train.replica.script import lost_copies, running_source, variables
from elastic_train.replica.script.guards import Guards


@pytest.fixture
def run_as_launched(tmp_path, monkeypatch):
    """Runs a script alone, but with the guards of a launched one, and returns its variables."""
    make = Guards.__init__

    def as_launched(self, *arguments, evaluate, is_alone, **named):
        evaluate = variables.script_frames()[-1].f_globals.get("evaluate")
        make(self, *arguments, evaluate=evaluate, is_alone=False, **named)

    def run(text, **given):
        # Sources are kept by the names of their files.
        (script := tmp_path / f"train{hash(text)}.py").write_text(text)
        exec(compile(text, script, "exec"), names := {"__name__": "__main__", **given})
        return names

    monkeypatch.setattr(Guards, "__init__", as_launched)
    monkeypatch.setattr(lost_copies, "_TIME_PER_SEARCH", 0)
    # Other tests' modules are none of the script's.
    monkeypatch.setattr(running_source, "is_installed", lambda file: not file.startswith(str(tmp_path)))
    return run
