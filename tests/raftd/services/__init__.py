"""Tests for raftd.services: real gRPC servers on this machine, with fake nodes."""
