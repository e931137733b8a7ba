"""TODO.

- ``text_readers``: reads text and JSON files
- ``formats``: suffixes, compression and encodings
- ``ranges``: reads parts of files, on a disk or on an object store
- ``folder_listing``: lists a folder's files once each
- ``folder_layout``: chooses a folder's subset, split and format
- ``table_readers``: reads Parquet and Arrow files
- ``conversations``: recognizes conversations, and gives each one stored form
- ``token_formats``: finds the ids in such files, by header, index or metadata
- ``token_files``: reads tokens that were made beforehand, by memory map
"""
