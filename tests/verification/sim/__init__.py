"""Deterministic simulator: real nodes on simulated clocks, disks, networks and processes."""
