"""Differential tests against the tools that we replace. See ``docs/differences.md``."""
