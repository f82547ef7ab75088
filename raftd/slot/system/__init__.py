"""Operating system interfaces: processes, descriptors, clocks, memory and environment variables.

The supervisor loads several of these modules, so keep their imports cheap. Start with ``proc_table``.
"""
