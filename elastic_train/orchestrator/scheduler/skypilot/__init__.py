"""Runs on SkyPilot: one cluster for each replica.

- ``queue``: builds a replica's task, and launches, polls and cancels its cluster
- ``sdk``: calls SkyPilot; runs by its path, in SkyPilot's own interpreter
"""
