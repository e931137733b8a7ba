"""Test worlds: replicas that run the outer sync in real processes and groups, without Monarch or torchtitan.

A world is quick to start, to inject faults into, and to check.
"""
