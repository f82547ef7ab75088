"""The wrappers that clients submit in place of a user's function, for maps, large calls, Dask and joblib.

Start with ``chunks``.
"""
