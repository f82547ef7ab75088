"""Tests of raftd.services.scheduler."""
