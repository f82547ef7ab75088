"""The ``raftd`` command, the process lifecycle, and the wiring of members and workers.

This package covers startup and shutdown: options, bootstrap, and the order in which components start and stop.
Steady-state behaviour belongs elsewhere.

Start with ``process``, then ``member_server``.
"""
