"""Tests for the built-in task kinds."""
