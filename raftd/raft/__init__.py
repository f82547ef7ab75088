"""A sans-I/O Raft implementation: messages, ticks and proposals go in, and a ``Ready`` comes out.

The host (``raftd.node``) provides the clock, storage and network. This package knows nothing about tasks, and
import-linter forbids it to import asyncio, time, random, os, grpc or google.

Start with ``raw_node`` (the API), then ``ready`` (the host's contract), then ``core`` (message dispatch).

"The paper" in this package is "In Search of an Understandable Consensus Algorithm" (Ongaro and Ousterhout); "thesis" is
Ongaro's "Consensus: Bridging Theory and Practice".
"""
