"""gRPC server infrastructure shared by all services: ports, authentication, authorization and load limits."""
