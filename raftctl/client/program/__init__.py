"""Captures the submitting program's directory, environment and modules for its tasks. Start with `runtime_env`."""
