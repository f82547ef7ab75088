"""Authentication: interceptors that identify the principal of an RPC by its token or its certificate."""
