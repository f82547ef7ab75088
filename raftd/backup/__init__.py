"""Backup, restore and disaster recovery.

A backup is created by a running member, or by ``recover`` from the surviving disks after a permanent loss of quorum. It
is always restored into a new cluster. Raft snapshots are handled by ``raftd.node`` and ``raftd.storage``.

Start with the format in ``raftd.wire.backup_archive``, then ``create`` and ``restore``.
"""
