"""`raftmq node` that sends itself SIGHUP and SIGTERM before the step named in `SIGNAL_AT`."""

import gc
import os
import signal

from broker.cli import main
from broker.core.cluster.members.own_request import JoinRequest
from raftlog.store.store import LmdbStore

STEPS = {
    "closing": (LmdbStore, "close", lambda store: True),
    "collecting": (gc, "unfreeze", lambda: True),
    "granted": (JoinRequest, "_with_own_addresses", lambda request, charter: charter.disk),
}

if __name__ == "__main__":
    owner, name, is_due = STEPS[os.environ["SIGNAL_AT"]]
    step = getattr(owner, name)

    def signaled_step(*args):
        if is_due(*args):
            signal.raise_signal(signal.SIGHUP)
            signal.raise_signal(signal.SIGTERM)
        return step(*args)

    setattr(owner, name, signaled_step)
    main()
