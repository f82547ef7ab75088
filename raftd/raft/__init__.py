"""The Raft algorithm without I/O: messages, ticks and proposals go in, a ``Ready`` comes out.

Clocks, disks and networks do not belong here but in ``raftd.node``, and nothing here knows about tasks. This package
imports no asyncio, time, random, os, grpc or google; import-linter checks that.

Read ``raw_node`` first (the API), then ``ready`` (what the host must do, and in which order), then ``core`` (how a
message is handled).

"The paper" in this package is "In Search of an Understandable Consensus Algorithm" (Ongaro and Ousterhout); "thesis"
is Ongaro's "Consensus: Bridging Theory and Practice".
"""
