"""Loads initial weights into a run, and exports its model in Hugging Face's format.

- ``translation``: weights to and from Hugging Face's names, by torchtitan's adapters
- ``hf_folder``: the tensors that transformers would load from a folder
- ``initial``: finds and checks the initial weights before a run starts
- ``loading``: loads them into a rank's model
- ``frozen``: loads them again on a joiner, if some are frozen
- ``export``: converts a checkpoint to a Hugging Face folder
- ``hf_settings``: the files of an export beside its weights
- ``generate``: generates text from an exported model
"""
