"""Tests of raftd.services.admin."""
