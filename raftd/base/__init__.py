"""What several packages need: the settings, addresses, the machine, numbers of formats, files, and pauses.

Nothing here knows about Raft or tasks. A module that only one package uses belongs in that package.

Read ``config`` first.
"""
