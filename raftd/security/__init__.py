"""Credentials and transport security: join files, certificates, TLS and attempt tokens.

Nodes and clients share this package. Authorization lives in ``raftd.rpc.permissions``.

Start with ``join_file``, then ``tls``.
"""
