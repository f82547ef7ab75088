"""Interpreters: the processes that run Python tasks. ``raftd.calls`` has the code for the calls themselves.

Start with ``interpreter``, then ``interpreter_pool``.
"""
