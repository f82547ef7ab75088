"""The replicated state machine without I/O: a command goes in, new state, replies and effects come out.

All nodes must get the same state from the same commands. So nothing here reads a clock, draws a random number, or does
input or output; import-linter checks that. The planner is here, too: it only proposes commands.

Read ``model`` first, then ``machine`` and ``attempts``. docs/internals/scheduler.md has the rules.
"""
