"""Differential tests against the tools that we replace. See ``docs/reference/differences.md``."""
