"""TODO.

- ``queue``: Kubernetes' queue
- ``api``: requests to the API server
- ``objects``: the pods, Secret and MonarchMesh of a job
- ``manifests``: the controller as a Kubernetes job
"""
