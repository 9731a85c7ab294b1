"""This node's clients, from their login to the response to each of their operations.

Start with `clients.py`, which receives their frames.

    Connecting   `logins` checks passwords, `handshake` opens or resumes a session, and `expiry`
                 ends it after the grace period, which `grace_clock` can pause
    Operations   `roles` authorizes one, `admission` rejects it if space is low, and `operations`
                 or `queries` carries it out; `audit_log` records it
    Status       `node_status` for one node, and `inspector` for the whole cluster
"""
