"""Loads initial weights into a run, and exports its model in Hugging Face's format.

- ``translation``: weights to and from Hugging Face's names, by torchtitan's adapters
- ``initial``: finds and checks the initial weights before a run starts
- ``loading``: loads them into a rank's model
- ``export``: converts a checkpoint to a Hugging Face folder
- ``generate``: generates text from an exported model
"""
