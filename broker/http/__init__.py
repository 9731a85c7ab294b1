"""A node's HTTP API and Prometheus metrics. It also serves the files in `broker/dashboard/`.

Start with `routes.py`, the table of routes; most of them are generated from `broker.actions`.
`access.py` checks each request's login and role, and `app.py` assembles the server.
"""
