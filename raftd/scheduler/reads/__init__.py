"""Queries: pages of tasks, counts, explanations and the demand for workers. They change nothing."""
