"""Operating system interfaces: processes, descriptors, memory and environment variables. Start with ``syscalls``."""
