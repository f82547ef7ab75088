"""Submission of tasks and function calls, and delivery of their results. Start with `core`, then `driver`."""
