"""The Scheduler gRPC service: submissions, task queries and control, task output, and the Attach stream."""
