"""What a client and its nodes both need to keep private copies of the client's directory (``share=``).

The two sides are ``raftctl.calls.sharing`` and ``raftd.calls.copies``.
"""
