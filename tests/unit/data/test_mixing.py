from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_train.data.mixing import choose_source, steps_by_source
from elastic_train.data.sources import Source


@given(
    st.lists(st.integers(0, 100), min_size=2, max_size=6).filter(any),
    st.integers(1, 64),
    st.sampled_from([1, 2, 4, 8]),
    st.integers(0, 10**9),
    st.randoms(use_true_random=False),
)
@settings(max_examples=50, derandomize=True)
def test_shares_hold_over_any_3000_samples_of_any_living_replicas(weights, replicas, ranks, drawn, random):
    shares = [weight / sum(weights) for weight in weights]
    living = random.sample(range(replicas), random.randint(1, replicas))
    readers = [slot * ranks + rank for slot in living for rank in range(ranks)]
    # After retirements and resumes, the readers' counts are unrelated.
    firsts = {reader: drawn + random.randrange(10**6) * (len(readers) <= 64) for reader in readers}
    per_reader = -(-3000 // len(readers))

    chosen = Counter(
        choose_source(shares, reader, first + n) for reader, first in firsts.items() for n in range(per_reader)
    )

    assert [chosen[source] / chosen.total() for source in range(len(shares))] == pytest.approx(shares, abs=0.01)
    assert all(shares[source] for source in chosen)


def test_the_steps_of_each_source_follow_its_weights():
    sources = [Source(kind="stdlib", name="", weights=weights) for weights in (((0, 1.0),), ((0, 0.0), (11, 3.0)))]

    assert steps_by_source(sources, 0, 30) == [15, 15]
    assert steps_by_source(sources, 22, 30) == [2, 6]
    assert steps_by_source(sources, 30, 30) == [0, 0]
