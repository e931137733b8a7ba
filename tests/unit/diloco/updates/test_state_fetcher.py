import pytest

from elastic_train.config.derived import MAX_DONORS
from elastic_train.diloco.updates.state_fetcher import pack_offer, unpack_offer
from elastic_train.lighthouse.members import DonorOffer, Member


@pytest.mark.parametrize("donors", [0, 1, MAX_DONORS])
def test_an_offer_reaches_the_other_ranks_whole_in_a_broadcast_of_one_length(donors):
    members = tuple(Member(slot, 7 - slot % 3) for slot in range(donors))
    offer = DonorOffer(outer_step=0, state_hash=-1, donors=members) if donors else None

    assert len(pack_offer(offer)) == len(pack_offer(None))
    assert unpack_offer(pack_offer(offer)) == offer
