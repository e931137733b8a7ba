"""``diloco.averaging = "gradients"``: data parallel training on the quorums, commits and transfers of ``common``.

- ``engine``: when a replica trains, meets a quorum, commits or heals
- ``hooks``: the engine's calls into the trainer
- ``standing_quorum``: a quorum that lasts for many steps, and how its members come to one
- ``shares``: which replica trains which micro-batch
- ``step``: one attempt at a step: passes, mean, totals and vote
- ``mean``: the mean of the gradients, reduced beside the backward pass
- ``commit_sums``: sums the commits between two that are logged
- ``model_state``: a rank's parameters and moments, their hash, and their pieces
- ``piecewise_heal``: a joiner fetches the state piece by piece, and keeps each piece current
- ``guest``: a successor does so beside its predecessor, and then takes that one's slot
- ``donor``: copies a piece when a joiner asks for it
"""
