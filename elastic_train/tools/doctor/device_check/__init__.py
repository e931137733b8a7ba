"""``elastic-train check-device``: train, sync and recover on this machine's accelerators, and write a report.

- ``sequence``: runs the checks one after the other, and prints their results
- ``trial``: what one check works with: its folder, environment and time limit
- ``process_tree``: a command with all its descendants
- ``ranks``: runs a check in one process for each accelerator
- ``stages``: the checks of a sync's stages, against the CPU's results
- ``snapshots``: the checks of publishing and fetching a state
- ``runs``: the checks that are real runs: the config's model, and the survival of kills
- ``speed``: the check that compares a run's speed with plain torchtitan's
- ``trial_configs``: the configs of those runs
- ``report``: the file, without secrets
"""

CHECKS = (
    *("codecs", "reduce_gloo", "reduce_nccl", "publication", "transfer", "channel"),
    *("model", "two_replicas", "speed", "survival"),
)
"""The checks in their order, the simplest first."""
