"""The section [scheduler], with a subsection for each batch system.

- ``schema``: the keys of [scheduler]
- ``checks``: their checks
- ``host_list``: parses and expands ``scheduler.hosts``
- ``mounts``: which paths a pod, a container or a cloud machine is given
- ``slurm_schema``: the keys of [scheduler.slurm]
- ``slurm_checks``: their checks
- ``kubernetes_schema``: the keys of [scheduler.kubernetes]
- ``kubernetes_checks``: their checks
- ``kubernetes_forms``: parses resources, labels, taints and volumes
- ``kubernetes_template``: reads a user's pod template
- ``skypilot_schema``: the keys of [scheduler.skypilot]
- ``skypilot_checks``: their checks
"""
