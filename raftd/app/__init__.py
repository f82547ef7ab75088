"""The command ``raftd``, its process, and how members and workers are put together.

Here belongs everything that happens once, at the start or the end of a process: options, the first start, and the order
in which the parts start and stop. What the parts do while the node runs does not belong here.

Read ``process`` first, then ``member_server``.
"""
