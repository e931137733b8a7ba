from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config.toml_text import lines_of_keys

FILE = '''\
# a comment with [brackets] and key = value
top.dotted = 1
[job]
description = """
[diloco]
sync_every = 3
"""
"dump_folder" = "x"  # [metrics]

[ training . dataloader ]
virtual_shards = 8
[parallelism]
module_fqns_per_model_part = [
  ["model"],
  ["a]", "b"],  # ]
]
tensor_parallel_degree = 2
[[faults]]
at = []
one_line = """[model]"""
[model]
'''


def test_keys_and_tables_are_found_at_their_lines():
    lines = lines_of_keys(FILE)
    assert lines["top.dotted"] == lines["top"] == 2
    assert lines["job"] == 3
    assert lines["job.description"] == 4
    assert lines["job.dump_folder"] == 8
    assert lines["training.dataloader"] == 10
    assert lines["training.dataloader.virtual_shards"] == 11
    assert lines["parallelism.tensor_parallel_degree"] == 17
    assert (lines["faults"], lines["faults[0]"], lines["faults[0].at"]) == (18, 18, 19)
    assert lines["model"] == 21
    assert "diloco" not in lines
    assert "metrics" not in lines


@given(st.text())
def test_any_text_is_searched_for_keys_without_failing(text):
    assert all(number >= 1 for number in lines_of_keys(text).values())
