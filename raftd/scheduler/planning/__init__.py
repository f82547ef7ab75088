"""The planner: which task gets which slot, and which other commands the leader proposes. Open ``planner`` first.

It changes nothing itself. A rule checks each command again, so a plan that is wrong or old does no harm.
"""
