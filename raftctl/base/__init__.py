"""Utilities shared by all ``raftctl`` packages: records, argument validation and text formatting."""
