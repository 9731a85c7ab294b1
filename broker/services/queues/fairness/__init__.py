"""Fair scheduling among a queue's fairness keys (tenants), with their concurrency and rate limits.

Start with `scheduler.py`, which picks the next key. `rate_slots.py` enforces a rate, and
`keyed_queue.py` is the queue that uses both.
"""
