"""The calls that a node makes to other nodes, over gRPC, and the simulated cuts between nodes.

The answering side of each call does not belong here but in ``raftd.services``. ``protos/`` describes the messages.

Read ``raft_sender`` first, then ``caller`` for all calls that are not Raft's.
"""
