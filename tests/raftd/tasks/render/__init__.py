"""Tests of raftd.tasks.render."""
