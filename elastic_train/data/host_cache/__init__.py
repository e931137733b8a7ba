"""TODO.

- ``folder``: a host's cache folder
- ``preparation``: fills a host's cache with the run's data
- ``preparation_process``: prepares data on a remote host
- ``arrow_conversion``: divides a dataset's conversion into parts, and finds the result
- ``conversion_worker``: converts files to Arrow, in worker processes
- ``corpus``: the embedded corpus and its tokenizer
- ``holdout_files``: a host's record of them, with the documents to evaluate on
- ``holdout_search``: the program that finds them in a stream
- ``token_copies``: copies those of an object store into the cache
- ``token_counts``: counts their tokens, by samples
- ``stored_texts``: reads any part of converted documents
"""
