"""Read-only queries: task listings, counts, scheduling diagnostics and autoscaling demand."""
