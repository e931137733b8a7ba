"""What DiLoCo and averaged gradients share.

From a quorum to a commit:

- ``connections``: a rank's membership, groups and server
- ``settings``: the engine's identity, and its settings for reaching peers
- ``quorum``: asks the Lighthouse for a quorum, and sets up its group
- ``group_planner``: predicts the next quorum, and connects its group in advance
- ``attempt``: the members and the result of one attempt, and the exchange of their reports
- ``reports``: pure decisions from those reports: participants, outliers, weights
- ``commit``: votes on an attempt, and asks the registry before the replica takes any state

When an attempt does not commit:

- ``grace``: gives up an attempt that waits for a late replica
- ``retries``: counts failed attempts
- ``link_probe``: finds the peers that a rank cannot reach
- ``heals``: logs and counts the heals in place
- ``peers``: finds donors, and fetches from them
- ``peer_endpoint``: serves a rank's status and snapshots, and reports to the registry

The exchange:

- ``peer_collectives``: collectives between replicas
- ``pipeline``: the three stages through which the buckets pass
- ``reduce``: the weighted mean, and error feedback
- ``arithmetic``: encoding and sum with the same bits on every device

What the commits show over time:

- ``recent_syncs``: the usual size of an update and the usual loss, from the last syncs
- ``sync_alerts``: reports a spike of the loss, and updates that are large on all participants
"""
