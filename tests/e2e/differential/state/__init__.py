"""Generated programs that change their state between calls, compared with process pools and with version 1.1.0."""
