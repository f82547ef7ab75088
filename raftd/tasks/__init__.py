"""The kinds of tasks, and all that the code of a task can use.

Other packages and stored pickles name these modules, so they must not move. How the process of a task is started and
ended does not belong here but in ``raftd.slot``.

Read ``builtin`` first, then ``context``. docs/writing-tasks.md shows how to add a kind.
"""
