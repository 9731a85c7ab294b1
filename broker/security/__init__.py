"""TLS, certificates and credentials, shared by clients and nodes."""
