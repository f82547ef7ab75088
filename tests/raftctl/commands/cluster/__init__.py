"""Tests of raftctl.commands.cluster."""
