"""Python function calls: the code that clients and interpreters share. See docs/internals/execution.md.

Submission belongs in ``raftctl.calls``, and process management in ``raftd.slot.python``.
Start with ``execution``.
"""
