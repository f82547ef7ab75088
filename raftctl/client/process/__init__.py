"""Process-level helpers: program identity, the current user and the event loop thread."""
