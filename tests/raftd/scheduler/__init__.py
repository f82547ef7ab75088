"""Tests for the replicated state machine and its planner."""
