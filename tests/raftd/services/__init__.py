"""Tests of raftd.services: real gRPC servers on this machine, with small fakes in the place of nodes."""
