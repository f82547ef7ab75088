"""Task kinds and the API available to task code.

The names that third-party packages and pickles refer to are frozen (docs/internals/formats.md). Process management
belongs in ``raftd.slot``.

Read ``builtin`` first, then ``context``. docs/guide/task-kinds.md shows how to add a kind.
"""
