"""Input validation, which the leader runs before proposing. Start with ``commands.validate_command``.

The rules cannot import this package, so its checks are not part of the format: any release may tighten them.
"""
