"""Tests that threads, asyncio tasks and greenlets get unique lock owner IDs."""

import asyncio
import subprocess
import sys
import threading

import pytest

from broker.client.locks.owners import FIRST_GENERATED, current_agent, new_agent
from tests.support.cluster import python_environment


def in_thread() -> int:
    found: list[int] = []
    thread = threading.Thread(target=lambda: found.extend((current_agent(), current_agent())))
    thread.start()
    thread.join()
    assert found[0] == found[1]
    return found[0]


def test_thread_owner_ids_are_never_reused() -> None:
    """The operating system reuses the IDs of threads that have exited."""
    mine = current_agent()
    agents = [in_thread() for _ in range(20)]
    assert len({mine, *agents, new_agent()}) == 22
    assert min(agents) >= FIRST_GENERATED and current_agent() == mine


def test_asyncio_tasks_have_distinct_owner_ids() -> None:
    async def one() -> int:
        first = current_agent()
        await asyncio.sleep(0)
        assert current_agent() == first
        return first

    async def main() -> list[int]:
        tasks = [asyncio.create_task(one()) for _ in range(5)]
        return [current_agent(), *[await task for task in tasks], *[await one() for _ in range(2)]]

    first, *others = asyncio.run(main())
    assert others[-2:] == [first, first], "an awaited coroutine runs in the same task"
    assert len({current_agent(), first, *others[:5]}) == 7


GREEN = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent
from broker.client.locks.owners import current_agent
def one():
    first = current_agent()
    gevent.sleep(0)
    assert current_agent() == first
    return first
greenlets = [gevent.spawn(one) for _ in range(5)]
gevent.joinall(greenlets, raise_error=True)
assert len({current_agent(), *(each.value for each in greenlets)}) == 6
"""


@pytest.mark.slow
@pytest.mark.parametrize("early", [False, True])
def test_greenlets_have_distinct_owner_ids(early: bool) -> None:
    """This also holds if the module was imported before gevent's monkey patching."""
    pytest.importorskip("gevent")
    script = ("import broker.client.locks.base_lock\n" if early else "") + GREEN
    subprocess.run([sys.executable, "-c", script], env=python_environment(), timeout=60, check=True)
