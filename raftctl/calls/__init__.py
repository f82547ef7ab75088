"""Python function calls, on top of the task client. Start with `session`, then `submitter` and `driver`."""
