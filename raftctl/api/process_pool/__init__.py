"""`Pool`, the replacement for ``multiprocessing.Pool``."""
