"""A client's session with the cluster, which survives the failure of its node.

Start with `session.py`. Its `io_thread.py` owns the sockets and drives the sans-I/O `core.py`.
`dialer.py` picks the node to connect to, and `sender.py` resends unanswered operations.
"""
