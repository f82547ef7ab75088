"""The web dashboard: a single-user, loopback-only web application.

`feed` collects cluster data over one connection, `server` streams it to browsers and handles their requests, and
`access` rejects cross-site requests. The frontend is in ``page``.
"""
