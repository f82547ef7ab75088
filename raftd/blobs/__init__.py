"""Replicated, content-addressed storage for data that is too large for the log.

Blob metadata is part of the replicated state (``raftd.scheduler.rules.blob_records``). The policies for repair and
deletion are in ``raftd.leader.blob_repair``, ``raftd.leader.decommission`` and ``raftd.node.blob_gc``.

Start with ``cluster``, which connects ``writer``, ``repairer`` and ``fetcher``. Then read ``local``.
"""
