"""Tests of raftctl.commands.node."""
