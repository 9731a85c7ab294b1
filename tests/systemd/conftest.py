import os
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.systemd.image import SetupError, built_image
from tests.systemd.machines import Network

pytest.register_assert_rewrite(
    "tests.systemd.application", "tests.systemd.leaks", "tests.systemd.operations"
)


@pytest.fixture(scope="session")
def image():
    if not os.environ.get("TEST_SYSTEMD"):
        pytest.skip("run by `make test-systemd`")
    with ExitStack() as stack:
        try:
            root = stack.enter_context(built_image(Path(__file__).parents[2]))
            with closing(Network(root)) as trial:
                trial.boot("a")
        except SetupError as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        yield root


@pytest.fixture
def network(image):
    with closing(Network(image)) as network:
        yield network
        for machine in network.machines.values():  # pytest shows this if the test has failed
            print(machine.attempt("journalctl -q -n 40 -u 'raftmq*' -u worker").stdout)
