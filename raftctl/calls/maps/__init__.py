"""Groups the calls of a ``map`` into tasks: adaptively, by ``chunksize`` or as a job array. Start with `chunk_core`."""
