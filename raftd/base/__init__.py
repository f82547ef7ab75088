"""Shared utilities: configuration, addresses, resource detection, format versions, file I/O and backoff.

Nothing here depends on Raft or the scheduler. A module that only one package uses belongs in that package.

Start with ``config``.
"""
