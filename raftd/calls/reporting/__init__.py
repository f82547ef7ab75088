"""What a call reports besides its result: log records, warnings, hints and its position. Start with ``call_output``."""
