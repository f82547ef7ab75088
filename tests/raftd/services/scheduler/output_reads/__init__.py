"""Tests for raftd.services.scheduler.output_reads."""
