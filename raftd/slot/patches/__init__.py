"""Hooks that an interpreter installs in the standard library. docs/internals/patches.md lists these and all others."""
