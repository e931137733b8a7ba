import psutil
import pytest
import torch
from torch import nn

from elastic_train.diloco.common.quorum import StrangerInQuorum
from elastic_train.replica.engines.torchft.manager import slot_of
from tests.support.torchft_replicas import HOST, member


@pytest.mark.parametrize(("replica_id", "slot"), [("replica_0:6f1c", 0), ("replica_12:a:b", 12), ("replica_3", 3)])
def test_slot_is_parsed_from_a_replica_id(replica_id: str, slot: int) -> None:
    assert slot_of(replica_id) == slot


@pytest.mark.parametrize("replica_id", ["", "train_ddp_0:6f1c", "7", "replica_-1:a", "replica_:a"])
def test_an_id_of_another_form_is_named(replica_id: str) -> None:
    with pytest.raises(StrangerInQuorum, match=f"includes '{replica_id}', which this run did not start"):
        slot_of(replica_id)


def test_a_manager_listens_at_its_hosts_address_alone(lighthouse_address: str) -> None:
    model = nn.Linear(1, 1)
    with member(lighthouse_address, [model], torch.optim.SGD(model.parameters())) as seat:
        assert seat.manager._manager is not None
        port = int(seat.manager._manager.address().rpartition(":")[2])
        listening = [c.laddr for c in psutil.Process().net_connections() if c.status == psutil.CONN_LISTEN]
        assert [where.ip for where in listening if where.port == port] == [HOST]
