"""``raftctl pool``: starts workers in Slurm or Kubernetes while tasks wait.

`core` decides, `engines` knows the commands of these systems, and `loop` connects both to the cluster. `variables`
chooses the environment of the commands and of the workers.
"""
