"""Captures the Python state that calls inherit: modules, the main module and variables. Start with `call_env`."""
