"""Submits encoded tasks and yields their results as bytes. Start with `core`, then `task_stream`."""
