"""What a config would achieve on a cluster that fails: a run, worked out event by event, that starts no process.

States, escalation and the choice of faults are those of a real run: the same table, the same policy, the same draws.
Only what takes time in reality, a step or a restart, is a number here, and every such number is shown with its source.
"""
