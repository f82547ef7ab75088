"""Tests for the consensus core: scenarios from the paper, and random faults checked against the paper's invariants."""
