"""What a host prepares once, so that its ranks open the data at once.

- ``folder``: where the cache is, and how one process creates an entry
- ``preparation``: fills the cache with all that a run's data needs
- ``preparation_process``: does so in a separate process, on a remote host
- ``arrow_conversion``: divides a dataset's conversion to Arrow into parts, and finds the result
- ``conversion_worker``: converts one part
- ``stored_texts``: reads any part of converted documents
- ``token_counts``: counts their tokens, and packs a small dataset of conversations
- ``token_copies``: copies the token files of an object store
- ``hub_answers``: the hub's listing of a dataset
- ``holdout_files``: the record of held-out documents, with those to evaluate on
- ``holdout_search``: finds them in a streamed dataset
- ``corpus``: the embedded corpus and its tokenizer
"""
