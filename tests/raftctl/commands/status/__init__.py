"""Tests of raftctl.commands.status."""
