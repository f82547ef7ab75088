"""Python imports this module at its start if the directory is in PYTHONPATH: the machine then seems to lack memory."""

from raftd.slot import syscalls

syscalls.available_memory_fraction = lambda: 0.01
