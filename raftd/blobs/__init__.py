"""Blobs: bytes that are too large for the log, stored under their digest on several nodes.

Which blobs exist and which nodes hold them is replicated state, in ``raftd.scheduler.rules.blob_records``. When to
copy or delete one is decided in ``raftd.leader.blob_repair``, ``raftd.leader.decommission`` and
``raftd.node.blob_gc``.

Read ``cluster`` first, then ``local``.
"""
