"""Tests of raftctl.commands.submit."""
