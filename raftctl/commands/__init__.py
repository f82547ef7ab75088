"""The ``raftctl`` commands, with one lazily imported module or package per group."""
