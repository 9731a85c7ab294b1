"""The distributed cache, whose clients keep coherent copies. Their side is `broker.client.cache`.

Start with `service.py`, which explains the protocol. `machine.py` stores the values, and
`directory.py` invalidates the clients' copies before a write.
"""
