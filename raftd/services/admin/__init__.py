"""The Admin gRPC service: membership, settings, invitations, key rotation and Raft inspection."""
