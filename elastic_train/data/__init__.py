"""Training data: finding and preparing datasets, reading them, and tracking the position in them.

- ``sources``: finds and checks the dataset that a config names
- ``selection``: the keys that select a column, split, subset and files
- ``files/``: lists, chooses and reads the user's files
- ``findings``: counts what is surprising in the records, and words the notes
- ``hub``: opens a dataset on the hub, and retries reads
- ``tokenization/``: turns texts and conversations into token ids
- ``holdout``: decides which training documents are held out
- ``input_checks``: checks a config's datasets against each other, the holdout and the tokenizer
- ``preview``: reads a dataset, or a part of it, without converting it
- ``size_estimate``: the tokens of a dataset that is not converted
- ``run_data``: pins a run's files and tokenizer
- ``resumed_data``: compares them with a checkpoint's
- ``host_cache/``: what a host prepares once, before its ranks start
- ``shards/``: divides a source into virtual shards of samples
- ``shuffle``: permutations that need no memory
- ``position``: positions in the virtual shards
- ``skips``: the samples that a run leaves out after it has gone back
- ``owners``: each shard's reader, and how that changes
- ``own_dataset``: the places in a script's own data, and the seeds of its random numbers
- ``own/``: reads a script's dataset, loader or stream
- ``loader``: the data loader of one rank
- ``mixing``: which source gives a reader's next sample; the epochs of each source
- ``read_ahead``: the thread that reads ahead of the step
- ``read_monitor``: reports reads to the failure detection
- ``sample_log``: logs every drawn sample
- ``shown_samples``: prints samples for the user
"""
