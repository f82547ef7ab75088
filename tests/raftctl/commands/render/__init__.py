"""Tests of raftctl.commands.render."""
