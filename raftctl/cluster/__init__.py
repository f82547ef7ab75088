"""Lifecycle management for clusters that raftctl launches, locally or over ssh."""
