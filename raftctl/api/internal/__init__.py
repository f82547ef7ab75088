"""The undocumented methods of `AsyncClient` that the CLI and the dashboard use. Start with `api`."""
