"""Tests that `raftmq node --check` warns about world-readable secret files."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.broker.cli.runner import Run, check, run
from tests.support.certificates import Authority

__all__ = ["check", "run"]

SECRET = "a-secret-of-the-cluster"


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory that all users can enter, along with its parents."""
    parents = [each for each in tmp_path.parents if each.stat().st_uid == tmp_path.stat().st_uid]
    before = {each: each.stat().st_mode for each in (tmp_path, *parents) if each != Path("/")}
    for each, mode in before.items():
        each.chmod(mode | 0o011)
    yield tmp_path
    for each, mode in before.items():
        each.chmod(mode)


def test_world_readable_secret_files_are_reported(folder: Path, check: Run) -> None:
    trust = Authority(folder / "ca").issue("n1", "127.0.0.1")
    secret, env = folder / "cluster.secret", folder / ".env"
    secret.write_text(SECRET)
    env.write_text(f"RAFTMQ_ADMIN_PASSWORD={SECRET}\n")
    variables = {
        "RAFTMQ_CLUSTER_SECRET_FILE": str(secret),
        "RAFTMQ_TLS_CERT": trust.cert,
        "RAFTMQ_TLS_KEY": trust.key,
        "RAFTMQ_TLS_CA": trust.ca,
    }
    files = {"--tls-key": Path(trust.key), "--cluster-secret-file": secret}
    files["RAFTMQ_ADMIN_PASSWORD"] = env
    for mode, is_exposed in ((0o644, True), (0o640, False)):
        for path in files.values():
            path.chmod(mode)
        done = check(**variables)
        assert done.code == 0, "only a warning, because a container has a single user"
        told = [line for line in done.err.splitlines() if "can read" in line]
        assert len(told) == (3 if is_exposed else 0), done.err
        for setting, path in files.items() if is_exposed else ():
            expected = f"{path.name}, which contains the value of {setting}: run chmod o-rwx"
            assert any(expected in line for line in told)
    secret.chmod(0o644)
    folder.chmod(0o700)
    assert "can read" not in check(**variables).err
