"""``elastic-train sweep``: train with each setting of a grid and recommend one.

Every point is a full run. Results are read from the run folders, so a sweep can be interrupted, resumed and reviewed
later.

- ``sweep_command``: the command
- ``grid``: one config for each combination of values
- ``runner``: runs the missing points and shows progress
- ``results``: the sweep's folder and each run's figures
- ``recommendation``: chooses a setting and formats the result
- ``plot``: the PNG
"""
