"""How a node or a client proves who it is: join files, certificates, and encrypted channels.

Nodes and clients both use this package. What a caller may do does not belong here but in ``raftd.rpc.permissions``.

Read ``join_file`` first, then ``tls``.
"""
