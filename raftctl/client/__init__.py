"""The Python SDK. Clients discover the leader and retry requests idempotently.

Start with `connection`, then `async_client`. `sync_client` wraps it in blocking methods, and `executor` builds on that.

This module imports nothing, because task processes import `serialization` and must not load gRPC.
"""
