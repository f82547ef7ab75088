"""Tests with real processes: clusters, commands and programs that use the SDK."""
