"""Tests of the replicated state machine and its planner."""
