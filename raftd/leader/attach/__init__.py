"""The leader's side of the Attach protocol (docs/internals/scheduler.md)."""
