"""The gRPC services: the calls that a node answers, and who may make them.

A handler converts a request, asks a lower package, and converts the answer. Rules for tasks do not belong here but in
``raftd.scheduler``, and calls that this node makes are in ``raftd.transport``.

Read ``serving_member`` first, then ``task_calls``. ``client_port`` and ``node_port`` check each caller before a handler
runs.
"""
