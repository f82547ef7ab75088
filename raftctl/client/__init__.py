"""The SDK: clients that find the leader, remember it, and repeat requests with the same request id.

Begin with `async_client`. `sync_client` derives the blocking client from it, and `executor` builds on that.

This file imports nothing, because the processes that run functions import `pickling` and `parts` without gRPC.
"""
