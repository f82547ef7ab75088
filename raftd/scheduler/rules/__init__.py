"""Deterministic command handlers ("rules"), the only code that mutates the replicated state.

Start with ``state_machine``, which defines what a rule may depend on and maps each command to its rule.
"""
