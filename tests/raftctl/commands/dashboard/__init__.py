"""Tests of raftctl.commands.dashboard."""
