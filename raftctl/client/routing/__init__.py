"""How a request finds a node that can answer it. Read `router` first."""
