"""Programs that run both on a tool that we stand in for and on a cluster. See ``docs/differences.md``."""
