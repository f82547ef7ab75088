"""Writes the pickles of calls, results and definitions, which ``state`` loads. Start with ``pickles``."""
