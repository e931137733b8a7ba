"""Training data: finding and preparing datasets, reading them, and tracking the position in them.

- ``loader``: the data loader of one rank
- ``position``: positions in the virtual shards, and each shard's owner
- ``mixing``: which source gives a reader's next sample
- ``read_ahead``: the thread that reads ahead of the step
- ``shuffle``: permutations that need no memory
- ``size_estimate``: the tokens of a dataset that is not converted
- ``sources``: finds and checks the dataset that a config names
- ``input_checks``: checks a config's datasets against each other, the holdout and the tokenizer
- ``selection``: the keys that select a column, split, subset and files
- ``run_data``: pins a run's files and tokenizer
- ``resumed_data``: compares them with a checkpoint's
- ``hub``: retries reads from data hubs
- ``holdout``: decides which training documents are held out
- ``read_monitor``: reports reads to the failure detection
- ``sample_log``: logs every drawn sample
- ``files``: TODO
- ``tokenization``: TODO
- ``host_cache``: TODO
- ``shards``: TODO
"""
