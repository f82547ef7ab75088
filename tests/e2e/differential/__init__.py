"""Differential tests against the tools that we replace. The user guide lists the known differences."""
