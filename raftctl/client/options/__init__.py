"""Parsing and validation of task options and command lines. ``raftctl.client.submission`` declares the options."""
