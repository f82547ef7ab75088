"""Writes the pickles of calls, results and variables, which ``state`` loads. Start with ``pickles``."""
