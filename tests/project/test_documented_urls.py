"""Checks that our URLs suit `urllib.parse`, which tracers such as Datadog's apply to them."""

import re
from urllib.parse import urlsplit

import pytest

from tests.support.cluster import ROOT

PATTERNS = (
    "README.md",
    "docs/**/*.md",
    "examples/**/*.py",
    "examples/**/*.md",
    "deploy/**/*.yaml",
    "deploy/**/*.txt",
    "broker/cli/**/*.py",
    "kombu_transport/**/*.py",
)


def unsuitable_urls(text: str) -> list[str]:
    found = []
    for url in re.findall(r"raftmqs?://[^\s`\"')]+", re.sub(r"\{+[^{}\n]*\}+", "1", text)):
        try:
            _ = urlsplit(re.sub(r"(?i):port\b", ":1", url.rstrip(".,:"))).port
        except ValueError:
            found.append(url)
    return found


@pytest.mark.parametrize("hosts", ["a:1,b:2", "a:PORT,b", "{{ a }}:1,{b}:2"])
def test_scan_finds_hosts_with_ports(hosts: str) -> None:
    assert unsuitable_urls(f"Use `raftmq://{hosts}//`.")


@pytest.mark.parametrize("pattern", PATTERNS)
def test_documented_urls_suit_urllib(pattern: str) -> None:
    found = {path: unsuitable_urls(path.read_text()) for path in ROOT.glob(pattern)}
    assert found
    assert {path: urls for path, urls in found.items() if urls} == {}
