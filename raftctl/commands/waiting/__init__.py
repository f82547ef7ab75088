"""Waiting for tasks and jobs, and reporting their progress, output and outcome. Start with `wait`."""
