"""Backups: their file, how a member makes one, and how one becomes a new cluster.

``recover`` also makes one from what is left after a majority of the disks is lost. Snapshots, which a running cluster
needs for itself, do not belong here but in ``raftd.node`` and ``raftd.storage``.

Read ``archive`` first, then ``create`` and ``restore``.
"""
