"""The data directory of a node: its identity, the write-ahead log, snapshots, and the thread that writes them.

This package stores bytes and finds damage. What the bytes mean is the subject of ``raftd.codec``. Blobs and the output
of tasks have their own files, in ``raftd.blobs`` and ``raftd.output``.

Read ``directory`` first, then ``wal``. docs/internals/formats.md describes the files.
"""
