"""Makes ``torch.compile`` work for the models, and saves a restarted rank from compiling again.

- ``cache``: a rank's compile cache, unpacked at its start and packed after each compilation
- ``archive``: the file in which that cache travels to restarts and new hosts
- ``folder``: the caches and archives on one host
- ``compiler_fixes``: adapts torch's compiler to the model and its layout
"""
