"""How a request finds a node that can answer it.

Each module uses only those before it:

- `limits`: how long the client waits for a node
- `failures`: the errors of the SDK for those of gRPC
- `addresses`: what the client knows about the nodes: their names, which one leads, which ones answer
- `channels`: sends a request to one node
- `failover`: the loop that tries one node after the other. Read this one first.
- `leaders`: notices that the node for which the client waits is not the leader any more
- `router`: sends a request to the cluster
- `survey`, `diagnosis`: ask all nodes at the same time, and explain why none could answer
"""
