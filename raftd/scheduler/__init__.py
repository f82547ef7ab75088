"""The scheduler as a sans-I/O replicated state machine: commands in; state changes, replies and effects out.

Every replica must derive the same state from the same commands, so nothing here reads a clock, generates random numbers
or performs I/O. Each subpackage imports only those listed before it. import-linter enforces both rules.

- ``state``: records, commands, tables and indexes.
- ``rules``: how each command is applied. Runs on every replica and must be deterministic.
- ``validation``: which commands may be proposed. Runs only on the leader, so it is not part of the format.
- ``planning``: which commands the leader proposes. Different leaders may plan differently.
- ``reads``: read-only queries.

Start with ``state.model``, then read ``rules.state_machine`` and ``rules.occupy_vacate``. The semantics are described
in docs/internals/scheduler.md.
"""
