"""A node's data directory: its identity, write-ahead log (WAL) and snapshots, and the thread that writes them.

This package persists bytes and detects corruption; ``raftd.codec`` interprets them. Blobs and task output are stored
separately, by ``raftd.blobs`` and ``raftd.output``.

Start with ``directory``, then ``wal``. docs/internals/formats.md describes the files.
"""
