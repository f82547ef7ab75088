"""Hooks that an interpreter installs in the standard library. docs/internals/execution.md lists all patches."""
