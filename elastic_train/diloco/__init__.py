"""The outer sync: how replicas average their updates every ``diloco.sync_every`` inner steps.

- ``schedule``: which inner steps belong to which outer step
- ``engine``: the contract between the trainer and an engine
- ``interval``: the steps, tokens and labels between two outer steps
- ``elastic``: the default engine: when to sync, retry, catch up or heal
- ``sync_phases``: one sync of that engine: capture, quorum request, attempt, vote, commit
- ``replica_group``: collectives between the ranks of one replica
- ``quorum``: requests a quorum and waits for it
- ``next_groups``: predicts the next quorum, and connects its group in advance
- ``attempt``: one attempt, from the quorum to the candidate for the next anchor
- ``votes_and_weights``: pure decisions: participants, votes, weights, step quotas
- ``recent_syncs``: the usual size of an update and the usual loss, from the last syncs
- ``sync_alerts``: reports a spike of the loss, and updates that are large on all participants
- ``reduce``: collectives between replicas, the weighted mean, error feedback
- ``compress``: codecs for pseudo-gradients
- ``model_tensors``: the tensors that replicas keep equal: parameters and persistent buffers
- ``outer_state``: fragments, anchor and momentum
- ``outer_optimizer``: the outer step, and the warm-up of its momentum
- ``commit``: the two-phase commit, its guard, and the committed state
- ``grace``: the majority that may commit without a late replica, and a slow replica's shorter intervals
- ``in_doubt``: how a survivor decides when a peer dies during the vote
- ``publisher``: publishes a snapshot after each outer step
- ``peer_endpoint``: what a rank shows to its peers and reports to the registry
- ``peers``: requests to peers outside a quorum
- ``healing``: loads a peer's state, to heal or to catch up
- ``fences``: what a replica does when its own state is bad
- ``torchft_engine``: the other engine, torchft's own DiLoCo
"""
