"""The replicated state: records, commands, replies, tables and indexes.

Start with ``model``, then read ``replicated``. The records shared with clients are in ``raftd.spec``.
"""
