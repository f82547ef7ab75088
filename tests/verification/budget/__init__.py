"""Counts the bytecodes that a call, a program and a commit cost. The machine and its load do not change the figures.

- ``__main__``: the command ``scripts/budget``.
- ``figures``: runs the counter, and compares its result with ``budget.toml``.
- ``works``: what is counted. It starts three real members and the real SDK on one event loop.
- ``counter``: counts for each role and function.
- ``one_thread``, ``memory_grpc``, ``slots``: replace clocks and threads, gRPC, and the processes of slots.
"""
