"""Generated programs that change their state between calls, compared with process pools and loky."""
