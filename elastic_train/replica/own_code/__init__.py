"""The user's code, which keys of the form ``"module:function"`` name. Only a config that the user starts runs it.

- ``functions``: finds and imports these functions
- ``optimizer_numbers``: carries what the user's optimizer keeps outside of tensors
- ``archive``: takes their modules from the controller to the ranks
- ``inspection``: before a run, has them and a wrapped model tried in a process of its own
- ``inspection_process``: that process
"""
