"""Tests that addresses in documentation, help and examples do not point to real hosts."""

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

import pytest

from tests.support.cluster import ROOT

HARMLESS = [
    *map(IPv4Network, ("127.0.0.0/8", "0.0.0.0/32")),
    # Reserved for documentation (RFC 5737).
    *map(IPv4Network, ("192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24")),
]
FOR_DOCUMENTS = IPv6Network("2001:db8::/32")  # RFC 3849
FOLDERS = ("docs", "deploy", "examples", "broker", "kombu_transport", "raftlog", "raftmq")
KINDS = (".md", ".py", ".yaml", ".yml", ".sh", ".html", ".service", ".example", "Dockerfile")
PAGES = [*ROOT.glob("*.md"), ROOT / "Makefile", ROOT / "pyproject.toml"] + [
    path
    for folder in FOLDERS
    for path in sorted((ROOT / folder).rglob("*"))
    if path.is_file() and path.name.endswith(KINDS)
]
_LONG = re.compile(r"(?<![\w:])[0-9a-fA-F]{4}(?::[0-9a-fA-F]{0,4}){2,7}")
BROKER = re.compile(r"\b(?:raftmqs?|amqps?|rediss?)://([^/\s\"'`)|]+)")


def unreserved_addresses(text: str) -> list[str]:
    """Return the IP addresses in `text` that could belong to a real host."""
    found = re.findall(r"(?<![\d.])(?:\d{1,3}\.){3}\d{1,3}(?![\d.]*\d)", text)
    valid = [IPv4Address(word) for word in found if all(int(p) < 256 for p in word.split("."))]
    foreign = [str(one) for one in valid if not any(one in network for network in HARMLESS)]
    return foreign + [word for word in _LONG.findall(text) if _is_unreserved(word)]


def _is_unreserved(word: str) -> bool:
    try:
        address = IPv6Address(word)
    except ValueError:
        return False
    return address.is_global and address not in FOR_DOCUMENTS


@pytest.mark.slow
def test_sample_ip_addresses_are_reserved() -> None:
    found = {str(page.relative_to(ROOT)): unreserved_addresses(page.read_text()) for page in PAGES}
    assert {page: addresses for page, addresses in found.items() if addresses} == {}


def test_broker_hosts_in_docs_are_under_example_com() -> None:
    """Single-label names, such as those of Kubernetes services, are also allowed."""
    hosts = [
        (page.name, host)
        for page in PAGES
        if page.suffix == ".md"
        for url in BROKER.findall(page.read_text())
        for host in url.rpartition("@")[2].split(",")
    ]
    assert len(hosts) > 20
    harmless = (".example.com", "localhost", "...")
    wrong = [
        (page, host)
        for page, host in hosts
        if "." in host and not host.partition(":")[0].endswith(harmless)
        if host[0] not in "[0123456789"
    ]
    assert wrong == []


def test_broker_hosts_in_code_are_not_real_domains() -> None:
    """In code, a host may also be a single-label name or an expression."""
    hosts = [
        (page.name, host)
        for page in PAGES
        for url in BROKER.findall(page.read_text())
        for host in re.findall(r"(?<!\$)\b(?:[\w-]+\.)+[a-z]+", url.rpartition("@")[2])
    ]
    assert len(hosts) > 10
    own = ("example.com", ".raftmq")  # the Kubernetes manifest refers to its own pods
    assert [one for one in hosts if not one[1].endswith(own)] == []


def test_address_scan_detects_unreserved_addresses() -> None:
    assert unreserved_addresses("[2a00:1450:4001::5]:7651, [2001:db8::1]:7651, [::1]") == [
        "2a00:1450:4001::5"
    ]
    assert unreserved_addresses("n1:10.0.0.1:7651, 192.0.2.1 and 8.8.8.8/32") == [
        "10.0.0.1",
        "8.8.8.8",
    ]
