"""The replicated state: its records, the commands and replies, and the tables and indexes that hold the records.

Clients import ``model``, ``file_names``, ``resources`` and ``values``, too. Open ``model`` first, then ``replicated``.
"""
