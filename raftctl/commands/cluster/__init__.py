"""``raftctl cluster``: local clusters, and the join files of clusters on several machines."""
