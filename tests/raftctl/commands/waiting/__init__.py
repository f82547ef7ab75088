"""Tests of raftctl.commands.waiting."""
