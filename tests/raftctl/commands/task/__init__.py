"""Tests of raftctl.commands.task."""
