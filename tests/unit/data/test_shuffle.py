from collections import Counter

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.data.shuffle import permutation, shuffled


@given(st.integers(1, 3000), st.integers(0, 2**64 - 1), st.integers(0, 3000))
def test_a_permutation_has_each_element_once_and_can_begin_anywhere(size, key, start):
    order = permutation(size, key).tolist()

    assert sorted(order) == list(range(size))
    assert list(shuffled(size, key, start)) == order[start:]


def test_a_permutation_keeps_no_neighbors_and_favors_no_element():
    order = permutation(100_000, 1)
    firsts = Counter(int(permutation(5, key)[0]) for key in range(1000))

    assert abs(np.corrcoef(order[:-1], order[1:])[0, 1]) < 0.02
    assert all(150 < firsts[element] < 250 for element in range(5))
