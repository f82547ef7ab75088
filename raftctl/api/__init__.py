"""The SDK's public classes, composed from `raftctl.client` and `raftctl.calls`.

Start with `task_client`, to which `async_client` adds function calls. `sync_client` wraps that in blocking methods, on
which `executor` and `process_pool` build.
"""
