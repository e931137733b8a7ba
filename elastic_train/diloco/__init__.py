"""The outer sync: how replicas average their updates every ``diloco.sync_every`` inner steps.

What every engine uses:

- ``engine``: the contract between the trainer and an engine
- ``schedule``: which inner steps belong to which outer step
- ``interval``: the steps, tokens and labels between two outer steps
- ``replica_group``: collectives between the ranks of one replica
- ``int_record``: encodes the records that collectives carry
- ``model_tensors``: the tensors that replicas keep equal: parameters and persistent buffers
- ``frozen``: frozen parameters, of which replicas exchange only a hash

One sync of the elastic engine, in its order:

- ``elastic``: the engine: the phases of a sync, and when to retry, catch up or heal
- ``connections``: a rank's membership, groups, server and vote
- ``settings``: the engine's identity, and its settings for reaching peers
- ``contribution``: a replica's input to a sync
- ``quorum``: requests a quorum and waits for it
- ``attempt``: one attempt, from the quorum to the candidate for the next anchor
- ``quorum_guard``: stops an attempt whose quorum lacks a live replica
- ``votes_and_weights``: pure decisions: participants, outliers, votes, weights
- ``commit``: the two-phase commit
- ``in_doubt``: how a survivor decides when a peer dies during the vote
- ``committed_state``: the state of the last commit, its hashes and its members
- ``recent_syncs``: the usual size of an update and the usual loss, from the last syncs
- ``sync_alerts``: reports a spike of the loss, and updates that are large on all participants
- ``interval_length``: how many inner steps a slow replica or a joiner trains before the next sync
- ``group_planner``: predicts the next quorum, and connects its group in advance

The tensors of a sync:

- ``outer_state``: fragments, anchor and momentum
- ``buckets``: the three stages through which a fragment passes, bucket by bucket
- ``compress``: codecs for pseudo-gradients
- ``peer_collectives``: collectives between replicas
- ``reduce``: the weighted mean, and error feedback
- ``outer_optimizer``: the outer step, and the warm-up of its momentum
- ``arithmetic``: encoding, sum and outer step with the same bits on every device, and a probe of them

A recovery, from the donor to the joiner:

- ``snapshot_publisher``: publishes a snapshot after each outer step
- ``peer_endpoint``: serves a rank's status and snapshots, and reports to the registry
- ``peers``: requests to peers outside a quorum
- ``state_fetcher``: finds donors and fetches from them, with all ranks in step
- ``state_in_memory``: the state that a joiner finds in its host's memory
- ``prefetch``: keeps that state current while the joiner builds its model
- ``healing``: loads a peer's state, to heal or to catch up
- ``fencing``: what a replica does when its own state is bad

Instead of DiLoCo, or before it:

- ``gradients``: averages the gradients at every step

Rules for a change:

* Never write anchor or momentum between the quorum and the commit.
* Keep decisions apart from communication. Those in ``votes_and_weights`` and ``in_doubt`` are tested with random
  inputs, so a new rule belongs there.
* A number on which all members must agree goes into ``MemberReport``.
"""
