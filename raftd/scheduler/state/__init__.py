"""The replicated state: records, commands, replies, tables and indexes.

Start with ``model``, then read ``replicated``. Clients also import ``model``, ``file_names``, ``resources`` and
``placeholders``.
"""
