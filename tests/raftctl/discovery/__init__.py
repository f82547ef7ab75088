"""Tests of raftctl.discovery."""
