"""A user's own training loop on a rank (``elastic-train launch``). ``api.script`` has what the script calls.

- ``sources``: finds the script's files, and runs them on a host
- ``process``: gives the script the rank's process, as torchrun would
- ``environment``: torchrun's further variables, and the effect of those that the script sets
- ``sigterm``: lets the script's handler run beside the rank's
- ``exit_work``: what Python does at a script's exit
- ``thread``: lets the script take turns with the rank's actor, and passes its output on
- ``stages``: the script's loops that the run has finished already
- ``trainer``: connects the script to the training loop
- ``step``: what a step does around the script's passes
- ``once_a_step``: guards what the script does after each batch, and means for each step
- ``loader``: the run's loader, for the script's batch
- ``data``: its data, and what the replicas must agree on in it
- ``model``: the tensors of its model that the replicas keep equal
- ``norm_statistics``: the buffers of its norm layers, which take a mean
- ``buffers``: its other buffers, which end as under DDP
- ``gradients``: keeps the gradients of a step's earlier passes from the script
- ``optimizers``: its optimizers' moments and learning rates
- ``guards``: makes and calls the modules that look after its slips
- ``other_optimizers``: notices a step of one that ``join`` has not got
- ``variables``: finds the objects that its variables lead to
- ``weight_copies``: the EMAs and other copies of its weights that it has left out of its state
- ``counts``: the numbers that belong to such a copy
- ``lost_copies``: notices such copies that cannot be carried
- ``remembered``: its other variables on which the result depends, such as a count or the lowest loss
- ``round_walk``: follows a round of its loop to find those
- ``statement_walk``: the part of that which knows Python
- ``traced``: the values that it computes with
- ``dependence``: what it notes
- ``scopes``: tells what the names in its source stand for
- ``unseen_changes``: notices and carries what the walk could not follow
- ``namespaces``: compares its variables and objects with what they were before the loop, for that
- ``marks``: what shows a change in a value
- ``switches``: lets it set itself up again after a load
- ``undoing``: takes back a change in a value
- ``name_roles``: tells from its source what it does with a name
- ``log_files``: finds the files that its loop adds to
- ``deputy``: lets another replica save if the first fails just then
- ``liveness``: tells whether it may still read a variable
- ``source_walk``: follows a name through its source for that
- ``running_source``: reads that source
- ``matrices``: tells which of its tensors look like the weights, and which follow them
- ``state``: its other state, as tensors
- ``state_encoding``: turns its values into JSON, and loads into them

Nothing here imports torchtitan, so the script may use any version of that, or none.
"""
