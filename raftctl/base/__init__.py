"""Small parts that all packages of ``raftctl`` use: records, durations and text."""
