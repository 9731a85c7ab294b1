"""Import and export of definitions files in the RaftMQ and RabbitMQ formats."""
