"""The ``Runner`` for Python calls, which only interpreters load. Start with ``call_runner``."""
