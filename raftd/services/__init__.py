"""The gRPC service implementations, with one module or subpackage per service.

Handlers are thin: they decode a request, delegate to a lower layer and encode the response. Scheduling rules belong in
``raftd.scheduler`` and outbound RPCs in ``raftd.transport``. ``raftd.rpc`` authenticates and authorizes every RPC
before its handler runs.

Start with ``member_service``, then ``scheduler.service``.
"""
