"""The test application, in a process whose wall clock is off by `CLOCK_OFFSET_S` seconds."""

import os
import time

import time_machine

from tests.kombu_transport.application import app as app

time_machine.travel(time.time() + float(os.environ["CLOCK_OFFSET_S"])).start()
time.time()  # the shifted clock starts to run when it is first read
