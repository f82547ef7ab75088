"""Cluster discovery: resolves a name, join file or task environment to endpoints. Start with `target` and `find`.

For local clusters, this package also inspects state files (`cluster_files`) and processes (`node_processes`).
It sends no RPCs.
"""
