# Required: an image built from contrib/Dockerfile.
image: ""
imagePullSecrets: []

# Covers the maximum task --grace of 10 minutes. A stopping node exits as soon as its tasks have finished.
terminationGracePeriodSeconds: 660

members:
  # Must match the member count passed to `raftctl cluster prepare`. Changing it does not add or remove members.
  replicas: 3
  # Extra arguments for `raftd run`. Members run no tasks, because tasks could read the cluster's keys.
  args: ["--slots", "0"]
  storage: 10Gi
  storageClassName: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # These are as for the workers, below.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  nodeSelector: {}
  tolerations: []
  # Members prefer separate machines, unless this has its own podAntiAffinity.
  affinity: {}

workers:
  replicas: 2
  # Extra arguments for `raftd run`, such as ["--label", "zone=a"].
  args: []
  # A worker advertises its CPU and memory limits as its capacity.
  resources:
    limits: {cpu: 2, memory: 4Gi}
  # These use the syntax of a pod spec. The volume names `data`, `join` and `raft-shm` are taken.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
