"""Reads that span several requests: watches, task output, history and the cluster view. Start with `watch`."""
