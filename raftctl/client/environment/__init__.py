"""Captures the working directory, variables and limits that tasks inherit. Start with `runtime_env`."""
