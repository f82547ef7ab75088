"""Which cluster is meant, and how to reach it. Read `find` first.

A cluster is chosen by its name, a join file, or the variables of a task. For a local cluster, this package also reads
its files (`cluster_files`) and looks at its processes (`process`). It sends no request.
"""
