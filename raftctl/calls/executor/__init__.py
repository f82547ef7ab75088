"""What `RaftExecutor`, `Pool` and the backends share: an executor's calls, maps and shutdown. Start with `state`."""
