"""Cuts the power of virtual machines that run a real cluster, reboots them, and verifies what was acknowledged.

`machine` simulates the hardware. `workloads` record each acknowledgement in the `ledger`, and audit it after a cut.
There are two sets of scenarios:

- `guest` runs inside one machine, with the whole cluster. Its cuts strike during disk flushes, and test durability.
- `laptop` runs on the host, as the client of three machines with one member each. Its cuts test failover.

`cgroup_v2`, `nfs_home` and `terminal` use a guest only for its kernel: they test setups that the host may lack.
"""
