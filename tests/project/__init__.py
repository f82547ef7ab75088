"""Tests of the repository itself: conventions, the Raft lab, benchmarks and test support code."""
