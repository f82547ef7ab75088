"""Runs Dask graphs as function calls. Start with `dask_scheduler`."""
