"""Lets a worker's first control queue expire before the channel's method METHOD uses it."""

import os
import time

from kombu_transport.channel import Channel

NAME = os.environ["METHOD"]
method = getattr(Channel, NAME)


def call_after_expiry(channel, queue, *args, **options):
    if queue.endswith("pidbox"):
        setattr(Channel, NAME, method)
        while any(each["name"] == queue for each in channel._broker.inspect("queues")):
            time.sleep(0.1)
    return method(channel, queue, *args, **options)


setattr(Channel, NAME, call_after_expiry)
