"""The undocumented methods of `TaskClient` that the CLI and the dashboard use. Start with `api`."""
