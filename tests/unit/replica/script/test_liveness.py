"""What the source says of a variable, against what random scripts do with it when they run."""

import itertools
import textwrap

from hypothesis import given
from hypothesis import strategies as st

from elastic_train.replica.script.liveness import is_variable_live

CONDITIONS = st.sampled_from(["a", "b", "not a", "a and b", "a or b", "not (a or b)"])


def blocks(statements):
    return st.lists(statements, min_size=1, max_size=3).map("\n".join)


def nested(statements):
    inner = blocks(statements).map(lambda text: textwrap.indent(text, "    "))
    return st.one_of(
        st.builds("if {}:\n{}".format, CONDITIONS, inner),
        st.builds("if {}:\n{}\nelse:\n{}".format, CONDITIONS, inner, inner),
        st.builds("try:\n{}\nfinally:\n{}".format, inner, inner),
        st.builds("with open(__file__):\n{}".format, inner),
    )


SIMPLE = st.sampled_from(["kept = 0", "read(kept)", "a and read(kept)", "kept = read(kept)", "peek()", "pass"])
CODE = blocks(st.recursive(SIMPLE, nested, max_leaves=6))
SCRIPT = """
def peek():
    read(kept)
for a, b in batches():
{}
a, b = last
{}
kept = 0
peek()
"""
NUMBERS = itertools.count()


@given(CODE, CODE)
def test_fuzz_a_variable_is_live_exactly_if_some_run_reads_its_value(tmp_path_factory, body, after):
    text = SCRIPT.format(textwrap.indent(body, "    "), after)
    (script := tmp_path_factory.getbasetemp() / f"live{next(NUMBERS)}.py").write_text(text)
    code, answers, values_read = compile(text, script, "exec"), [], []
    results = list(itertools.product([False, True], repeat=2))

    for further, last in itertools.product([[], *([each] for each in results)], results):
        names = {"__name__": "__main__", "__file__": script, "kept": "old", "last": last, "read": values_read.append}

        def batches(further=further):
            answers.append(answers[0] if answers else is_variable_live("kept"))
            yield from further

        exec(code, names | {"batches": batches})

    assert answers[0] == ("old" in values_read), text


def test_without_a_source_it_is_live():
    names = {"__name__": "__main__", "ask": is_variable_live, "kept": 0}

    exec("answer = ask('kept')", names)

    assert names["answer"]
