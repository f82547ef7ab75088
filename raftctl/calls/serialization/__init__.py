"""Turns calls into payloads and blobs, with the picklers in ``raftd.tasks.python``. Start with `pickling`."""
