"""Slot processes, which launch programs and Python interpreters and clean up after each attempt.

raftd itself imports only the shared parts, such as ``protocol`` and ``system``. Decisions about attempts belong in
``raftd.executor``. Every slot loads this package, so keep its imports cheap: no gRPC and no asyncio.

Read ``main`` first, then ``program`` and ``python``.
"""
