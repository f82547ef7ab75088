"""The leader's planner: task placement and other proposals. Start with ``planner``.

Planning never mutates the state. Every command is validated again when applied, so a wrong or stale plan is harmless.
"""
