"""The client side of node-to-node gRPC, and network partition injection.

The server side is in ``raftd.services``, and the messages are defined in ``protos/``.

Start with ``raft_sender`` for Raft traffic, then ``peer_client`` for all other RPCs.
"""
