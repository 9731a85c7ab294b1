import pytest

from benchmarks.redis_server import redis_is_installed, redis_server
from tests.kombu_transport.interruptions.site import Site


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as made:
        yield made


@pytest.fixture
def results(request, site):
    """Select the result backend that the test's parameter names."""
    if request.param == "redis":
        if not redis_is_installed():
            pytest.skip("needs redis-server and the redis package")
        site.results = site.enter_context(redis_server(site.folder / "redis", durable=False))
