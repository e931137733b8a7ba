"""The dry run: compute a config's hosts, ranks, memory and traffic without starting anything.

- ``plan``: builds and formats the plan; whether a run fits this machine or container
- ``input_notes``: checks data and tokenizer, and describes what is read
- ``memory``: parameter counts and memory of a rank
- ``traffic``: the time that a step computes; bytes and work of syncs and state transfers
- ``averaging``: the time of a step with DiLoCo and with averaged gradients, and the choice
- ``phases``: a config with only one of the two
- ``job_requests``: the commands or job scripts for the scheduler
- ``job_notes``: the cores and memory that a job must ask for; notes on jobs that lack them, or a mount
"""
