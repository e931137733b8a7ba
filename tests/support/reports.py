"""One replica's metadata, as tests begin with it."""

from elastic_train.diloco.common.reports import MemberReport

NEWEST = 6
REPORT = MemberReport(
    outer_step=NEWEST,
    tokens=10,
    labels=10,
    weight_tokens=10,
    finite=True,
    state_hash=1,
    slot=0,
    incarnation=0,
    step_us=1,
    config_digest=1,
    layout_digest=1,
    loss=1.0,
    grad_norm=1.0,
    known_changes=0,
)
