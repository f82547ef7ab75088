"""The task client. It discovers the leader, retries requests idempotently, and treats payloads as bytes.

Start with `connection`. Task processes import `models`, so this module must not load gRPC.
"""

from raftctl.client import pickled_names  # noqa: F401  # registers the aliases
