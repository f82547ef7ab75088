"""How tasks and function calls are submitted, and how their results come back. Read `core` first, then `driver`."""
