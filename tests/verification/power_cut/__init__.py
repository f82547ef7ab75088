"""Cuts the power of a virtual machine that runs a real cluster, reboots it, and verifies what was acknowledged.

`machine` runs on the host and simulates the hardware. `guest` runs inside it, once per boot: it audits the `ledger`,
and then runs `workloads` and commands until the next cut.
"""
