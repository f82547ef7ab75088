"""What a node tells people about itself: metrics, the events of Raft, the trace, and log messages as JSON.

This package only observes. Nothing that decides what a node does belongs here.

Read ``metrics`` first; for elections, ``raft_events``.
"""
