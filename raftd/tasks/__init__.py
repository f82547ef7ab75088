"""Task kinds and the API available to task code.

Third-party packages and stored pickles refer to these modules, and slots import them lazily across an upgrade. The
modules and the names they share are therefore frozen (docs/internals/formats.md). Process management belongs in
``raftd.slot``.

Read ``builtin`` first, then ``context``. docs/guide/task-kinds.md shows how to add a kind.
"""
