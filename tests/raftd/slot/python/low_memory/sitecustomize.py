"""Simulates low memory in any interpreter that has this directory on its PYTHONPATH."""

from raftd.slot.system import syscalls

syscalls.is_memory_low = lambda: True
