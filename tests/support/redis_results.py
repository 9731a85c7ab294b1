"""Keeps Celery's results from outliving their Redis server.

A result that is garbage collected later would try to unsubscribe, which blocks an arbitrary thread
of a later test for 20 s.
"""

import gc
import sys


def forget_subscriptions(port: int) -> None:
    """Disconnect this process's result consumers from the server at `port`."""
    if (module := sys.modules.get("celery.backends.redis")) is None:
        return
    for each in gc.get_referrers(module.ResultConsumer):
        if type(each) is module.ResultConsumer and each.backend.connparams.get("port") == port:
            each._pubsub = None
