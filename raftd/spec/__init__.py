"""The vocabulary that clients and nodes share: task descriptions, reasons, measurements, limits and settings.

The scheduler stores these records and calls these functions, so its rules apply here too: no I/O, and no changes to the
encoding (docs/internals/formats.md). Records that only nodes need are in ``raftd.scheduler.state.model``.

Start with ``arrays`` and ``resources``.
"""
