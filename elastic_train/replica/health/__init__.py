"""Detects dead and hung ranks, and finds the cause of a failure.

- ``failure``: the record of a failure, and how a process exited
- ``failure_detector``: finds the rank that failed first, and the root cause
- ``heartbeat``: a rank's progress in shared memory, and the hang timeouts
- ``compiling``: tells the heartbeat when torch compiles
- ``process_watch``: detects process exits and out-of-memory kills
- ``exception_causes``: maps exceptions to the causes of the event log
- ``error_text``: names an error in one line
- ``stacks``: stack dumps of hung ranks
- ``input_watch``: whether the storage of the ranks' data and code answers
- ``wait_log``: logs long waits and skipped data records
"""
