# The image that you have built from contrib/Dockerfile.
image: ""
imagePullSecrets: []

# A node that is stopped gives its tasks their --grace, which is at most 10 minutes. It ends as soon as they have ended.
terminationGracePeriodSeconds: 660

members:
  # As many as `raftctl cluster prepare` got. Another number does not add or remove members.
  replicas: 3
  # Options of `raftd run`. Members run no tasks: these could read the keys of the cluster.
  args: ["--slots", "0"]
  storage: 10Gi
  storageClassName: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}

workers:
  replicas: 2
  # Options of `raftd run`, such as ["--label", "zone=a"].
  args: []
  # A worker offers the cores and the memory of its limits.
  resources:
    limits: {cpu: 2, memory: 4Gi}
  nodeSelector: {}
  tolerations: []
