"""Queues: stores messages, and delivers them to consumers until they are acknowledged.

Start with `machine.py`, which applies commands to a shard's queues, and `queue.py`, one queue.

    Publishing   `publishing` routes a message; `deduplication` and `step_ids` drop repeated ones
    Waiting      `waiting` orders by priority, `delays` holds those with an ETA, and
                 `message_attributes` has expiry and revocation
    Delivery     `consumers` picks the consumer, and `service` sends the message
    Leaving      `dead_letters` rewrites a message, and `transfers` moves it to another queue
    Browsing     `views` and `pages`
"""
