"""Integration tests with external systems and third-party libraries. Each belongs to a nightly check."""
