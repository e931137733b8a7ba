"""How replicas keep one model: by DiLoCo's outer sync every ``diloco.sync_every`` steps, or by averaged gradients.

What every engine uses, also torchft's and your own:

- ``engine``: the contract between the trainer and an engine
- ``schedule``: which inner steps belong to which outer step
- ``revision``: the replicas and settings of a run that changes while it trains
- ``interval``: the steps, tokens and labels between two outer steps
- ``replica_group``: collectives between the ranks of one replica
- ``int_record``: encodes the records that collectives carry
- ``model_tensors``: the tensors that replicas keep equal: parameters and persistent buffers
- ``frozen``: frozen parameters, of which replicas exchange only a hash
- ``compress``: codecs for pseudo-gradients

The elastic engine, by the values of ``diloco.averaging``:

- ``common/``: what both ways of averaging share: quorums, commits, the exchange, and the search for donors
- ``updates/``: DiLoCo
- ``gradients/``: averages the gradients at every step, instead of DiLoCo or before it

Rules for a change:

* A replica takes a state only after the registry has confirmed it (``diloco/common/commit.py``).
* Never write anchor or momentum between the quorum and the commit.
* Keep decisions apart from communication. Those in ``diloco/common/reports.py`` and ``lighthouse/commit_log.py`` are
  tested with random inputs, so a new rule belongs there.
* A number on which all members must agree goes into ``MemberReport``.
"""
