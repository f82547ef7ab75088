"""The plugin API for task kinds, the built-in kinds, and the names that stored pickles use.

The names that third-party packages and pickles refer to are frozen (docs/internals/formats.md).

Read ``builtin`` first, then ``context``. docs/guide/task-kinds.md shows how to add a kind.
"""

from raftd.tasks import pickled_names  # noqa: F401  # registers the aliases
