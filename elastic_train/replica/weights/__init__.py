"""Loads initial weights into a run, and exports its model in Hugging Face's format.

- ``translation``: weights to and from Hugging Face's names, by torchtitan's adapters
- ``tokenizer``: reads, identifies and copies a tokenizer's files
- ``tokenizer_trial``: loads a tokenizer, and measures how much of a text it loses
- ``initial``: finds and checks the initial weights before a run starts
- ``loading``: loads them into a rank's model
- ``export``: converts a checkpoint to a Hugging Face folder
- ``generate``: generates text from an exported model
"""
