"""Runs on Kubernetes: pods for each replica, and optionally a Job for the controller.

- ``queue``: creates, polls and deletes the replicas' pods
- ``objects``: builds a replica's pods, Secret and MonarchMesh
- ``pod_status``: why a replica's pods wait, or have ended
- ``api``: requests to the API server
- ``manifests``: builds the controller's Job, Role and NetworkPolicy, for ``kubectl apply``
"""
