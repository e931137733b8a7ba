"""What a simulated run has in place of native code, sockets, other machines and a real model.

- ``network``: hosts and the links between them
- ``http``: HTTP and the registry's link
- ``actors``: Monarch's processes and messages
- ``hosts``: an operating system's processes and files in memory, and a scheduler
- ``lighthouse``: torchft's Lighthouse and Manager
- ``collectives``: TCPStore and gloo
- ``disk``: a folder that stalls or fills up, and a checkpoint's files
- ``model``: weights that show which samples they have learned

``tests/unit/scripts/explore/test_stand_ins_*.py`` run the same tests on each and on its real counterpart. The faults of
links and the scheduler have none in one process: ``test_stand_ins_network.py`` holds the first to what TCP does, and
``tests/process/test_hosts.py`` has both for real.
"""
