"""What runs inside a task: task kinds and their API, the inherited ``environment``, and ``python`` calls.

The names that third-party packages and pickles refer to are frozen (docs/internals/formats.md). Process management
belongs in ``raftd.slot``.

Read ``builtin`` first, then ``context``. docs/guide/task-kinds.md shows how to add a kind.
"""

from raftd.tasks import pickled_names  # noqa: F401  # registers the aliases
