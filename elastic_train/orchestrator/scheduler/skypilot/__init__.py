"""TODO.

- ``queue``: SkyPilot's queue
- ``sdk``: calls SkyPilot in its own interpreter
"""
