"""TODO.

- ``archive``: the file in which that cache travels
- ``cache``: what a rank has compiled, for its successors
- ``folder``: the caches and archives on one host
- ``compiler_fixes``: adapts torch's compiler to the model and its layout
"""
