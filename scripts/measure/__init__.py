"""Repeats every published figure, and writes it into the docs.

- ``__main__``: the command
- ``benchmarks``: which benchmarks are published, with which flags; runs one
- ``tables``: their results as the blocks of text that the pages quote
"""
