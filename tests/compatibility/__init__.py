"""Compatibility with released versions (docs/internals/formats.md)."""
