"""Simulates low memory in any interpreter that has this directory on its PYTHONPATH."""

from raftd.slot import syscalls

syscalls.available_memory_fraction = lambda: 0.01
