"""The processes of a slot: they start programs and Python interpreters, and clean up after each attempt.

raftd imports only what it shares with these processes, such as ``frames`` and ``kernel``. Decisions about attempts do
not belong here but in ``raftd.executor``. Each slot loads these modules, so they import only what is cheap: no gRPC and
no asyncio.

Read ``main`` first, then ``programs`` and ``interpreter``.
"""
