"""The Attach protocol between an executor and the leader: its ``messages`` and ``leases``. Neither is replicated."""
