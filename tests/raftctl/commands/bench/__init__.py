"""Tests of raftctl.commands.bench."""
