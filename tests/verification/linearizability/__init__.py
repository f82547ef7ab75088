"""Linearizability checker for the histories that clients record."""
