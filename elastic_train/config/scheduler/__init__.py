"""TODO.

- ``schema``: the [scheduler] section
- ``checks``: checks of [scheduler]
- ``host_list``: parses and expands ``scheduler.hosts``
- ``slurm_schema``: [scheduler.slurm]
- ``slurm_checks``: checks of [scheduler.slurm]
- ``skypilot_schema``: [scheduler.skypilot]
- ``skypilot_checks``: checks of [scheduler.skypilot]
- ``kubernetes_schema``: [scheduler.kubernetes]
- ``kubernetes_checks``: checks of [scheduler.kubernetes]
- ``kubernetes_forms``: parses resources, labels, taints and volumes
- ``kubernetes_template``: reads a user's pod template
"""
