"""Task output (stdout and stderr): local storage and replication to other nodes.

Task results and files are blobs and live in ``raftd.blobs``. ``raftd.services.scheduler.logs`` serves output to
clients.

Start with ``store``, then ``batches``, ``replicas``, ``replicator`` and ``handoff``.
"""
