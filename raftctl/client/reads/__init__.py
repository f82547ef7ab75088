"""Reads that need more than one request: changes, output, history, the view of all nodes. Read `watching` first."""
