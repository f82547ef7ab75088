"""Turns calls into payloads and blobs, with the picklers in ``raftd.calls``. Start with `pickling`."""
