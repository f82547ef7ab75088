"""``raftctl pool``: autoscaling of workers on Slurm or Kubernetes.

`core` holds the scaling policy, `engines` wraps each system's CLI, and `loop` connects both to the cluster.
`environment` filters the variables that engine commands and workers inherit.
"""
