"""What a run leaves behind."""

import asyncio
import gc
import weakref

import pytest

from kombu_transport.runtime.async_runs import AsyncRun
from tests.support.cluster import eventually


@pytest.mark.parametrize("limits", [[], [(3600, TimeoutError())]], ids=["unlimited", "limited"])
def test_run_is_freed_without_garbage_collection(limits):
    gc.disable()
    try:
        run = AsyncRun(asyncio.sleep(0, "done"))
        assert run.wait(limits) == "done"
        reference = weakref.ref(run)
        del run

        def is_freed():
            AsyncRun(asyncio.sleep(0)).wait([])  # the loop drops canceled timers when it wakes
            return reference() is None

        eventually(is_freed, 5, "the run to be freed")
    finally:
        gc.enable()
