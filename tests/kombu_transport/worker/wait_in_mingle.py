"""Makes a connected worker wait for the file GATE before it greets the other workers."""

import logging
import os
import time
from pathlib import Path

from kombu.pidbox import Mailbox

acquire = Mailbox.producer_or_acquire


def acquire_after_gate(*args, **kwargs):
    logging.getLogger(__name__).warning("waiting at the gate")
    while not Path(os.environ["GATE"]).exists():
        time.sleep(0.02)
    return acquire(*args, **kwargs)


Mailbox.producer_or_acquire = acquire_after_gate
