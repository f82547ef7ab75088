"""Prints the output of calls in the caller's process. Start with `forwarding`."""
