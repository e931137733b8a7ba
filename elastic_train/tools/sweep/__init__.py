"""The same training with one setting after the other, and which of them to take.

Every point of a grid is a whole run of its own. What is compared is read from the folders that the runs leave, so a
sweep can be broken off and gone on with, and looked at again later.
"""
