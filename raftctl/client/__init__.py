"""The task client. It discovers the leader, retries requests idempotently, and treats payloads as bytes.

Start with `connection`. This module imports nothing, because task processes import `models` and must not load gRPC.
"""
