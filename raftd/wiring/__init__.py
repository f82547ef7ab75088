"""Build a node, which is a member or a worker, from its settings and its open data directory.

This is the only place where the parts of a node are connected. ``member`` and ``worker`` each build one kind of node,
and ``parts`` builds what both kinds have. ``raftd.process`` adds signals, logging and exit codes.
"""
