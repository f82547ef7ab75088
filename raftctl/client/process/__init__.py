"""The client's own process: its identity, its user and its event loop thread."""
