"""The SDK's public classes, composed from `raftctl.client` and `raftctl.calls`.

Start with `async_client`. `sync_client` wraps it in blocking methods, and `executor` and `process_pool` build on that.
"""
