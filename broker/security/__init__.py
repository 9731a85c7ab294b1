"""TLS, certificates and credentials, for both clients and nodes."""
