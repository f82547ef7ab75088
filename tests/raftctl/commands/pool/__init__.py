"""Tests of raftctl.commands.pool."""
