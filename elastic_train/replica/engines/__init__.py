"""TODO.

- ``factory``: builds the outer sync engine and adapts the trainer to it
- ``manager``: quorum membership through torchft's Manager
- ``elastic``: TODO
- ``torchft``: TODO
"""
