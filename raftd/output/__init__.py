"""The stdout and stderr of attempts: their files on the node that ran them, and their copies on other nodes.

Results and files of tasks do not belong here: they are blobs. ``raftd.services.scheduler.logs`` answers the clients.

Read ``streams`` first, then ``batches``, ``copier`` and ``hand_over``.
"""
