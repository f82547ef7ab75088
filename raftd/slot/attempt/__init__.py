"""One running attempt: its launch parameters, directories, link to raftd and side effects. Start with ``launch``."""
