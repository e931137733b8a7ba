"""Training data: finding and preparing datasets, reading them, and tracking the position in them.

- ``loader``: the data loader of one rank
- ``position``: positions in the virtual shards, and each shard's owner
- ``stream``: tokenizes one shard and packs it into samples
- ``virtual_shards``: splits a dataset into shards
- ``documents``: opens any kind of dataset
- ``sources``: finds and checks the dataset that a config names
- ``selection``: the keys that select a column, split, subset and files
- ``folder_listing``: lists a folder's files once each
- ``folder_layout``: chooses a folder's subset, split and format
- ``run_data``: pins a run's files and tokenizer
- ``preparation``: fills a host's cache with the run's data
- ``data_process``: prepares data on a remote host
- ``conversion``: converts files to Arrow, in worker processes
- ``file_formats``: suffixes, compression and encodings
- ``text_files``: reads text and JSON files
- ``csv_files``: reads CSV and TSV files
- ``table_files``: reads Parquet and Arrow files
- ``tokenizer``: reads, identifies and copies a tokenizer's files
- ``tokenizer_trial``: loads a tokenizer, and measures how much of a text it loses
- ``corpus``: the embedded corpus and its tokenizer
- ``hub``: retries reads from data hubs
- ``holdout``: decides which training documents are held out
- ``holdout_files``: a host's record of them, with the documents to evaluate on
- ``stream_search``: the program that finds them in a stream
- ``read_monitor``: reports reads to the failure detection
- ``sample_log``: logs every drawn sample
"""
