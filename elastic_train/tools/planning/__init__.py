"""The dry run: compute a config's hosts, ranks, memory and traffic without starting anything.

- ``plan``: builds and formats the plan
- ``input_notes``: checks data and tokenizer, and describes what is read
- ``memory``: parameter counts and memory of a rank
- ``machine_fit``: whether a run fits the memory of this machine or container
- ``traffic``: bytes and duration of syncs and state transfers
- ``job_requests``: the commands or job scripts for the scheduler
"""
