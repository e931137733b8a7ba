"""Judges ``launch`` by plain PyTorch, with training scripts that seeds put together from parts.

- ``parts/``: the pieces of real scripts, as source text
- ``recipe``: what a seed draws from them
- ``sources``: writes a recipe's script, and the same loop in plain PyTorch
- ``beside/``: the modules that those two import
- ``trial``: runs one seed, and gives its verdict
- ``faults``: takes a launched script through its kills, resizes and resumes
- ``comparison``: compares what the two loops have written
- ``report``: sums up the verdicts
- ``warm``: starts Python programs as forks, which spares them their imports
- ``warm_server``: the process from which they are forked
- ``warm_launch``: the command line, as such a program
"""
