"""The replicated state machine without I/O: a command goes in, new state, replies and effects come out.

All nodes must get the same state from the same commands. So nothing here reads a clock, draws a random number, or does
input or output. The packages import only those above them in this list; import-linter checks both.

- ``state``: the records, the commands, and the tables and indexes that hold the records.
- ``rules``: what each command does. All nodes run this code, and must get the same result.
- ``planning``: which commands the leader proposes. A new leader may plan differently.
- ``reads``: answers to questions. They change nothing.

Read ``state.model`` first, then ``rules.machine`` and ``rules.attempts``. docs/internals/scheduler.md has the rules.
"""
