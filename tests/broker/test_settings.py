"""Tests that every setting in `.env` or the environment is either applied or reported."""

import re
import socket
import subprocess
from configparser import ConfigParser
from contextlib import closing
from dataclasses import fields
from pathlib import Path

import pytest
import yaml

from broker.cli import cli
from broker.cli.dev.local_cluster import free_ports
from broker.cli.settings.env_file import read_env_file
from broker.cli.settings.names import (
    NON_OPTION_VARIABLES,
    is_injected_service_variable,
    names_of,
    nearest,
)
from broker.config import Config, Peer, option
from broker.core.cluster.members.identity import encode_identity, founding_identity
from broker.core.cluster.members.membership import NAME
from raftlog.store.store import Identity, LmdbStore
from tests.broker.cli.runner import Run, check, run
from tests.support.certificates import Authority, require_openssl, settings_of
from tests.support.ports import free_port

__all__ = ["check", "run"]

ROOT = Path(__file__).resolve().parents[2]


def test_check_validates_certificate(tmp_path: Path, check: Run) -> None:
    authority = Authority(tmp_path / "ca")
    good, old = authority.issue("n1", "127.0.0.1"), authority.issue("old", "127.0.0.1", days=-1)
    done = check(**settings_of(good))
    assert (done.code, done.err) == (0, "")
    assert f"{good.cert} is valid for 29 more days" in done.out
    assert "reject" not in done.out
    lax = Authority(tmp_path / "lax", names_usage=False).issue("n1", "127.0.0.1")
    done = check(**settings_of(lax))
    assert (done.code, done.err) == (0, "")
    assert "reject it: CA cert does not include key usage extension" in done.out
    done = check(**settings_of(old))
    assert done.code == 2
    assert done.err.startswith(f"raftmq: --tls-cert {old.cert} has expired: replace it, or the CA")


LINES = "APP=Größe\nRAFTMQ_SHARDS=16\nRAFTMQ_CLUSTER_NAME='blue' # ours\n"


@pytest.mark.parametrize(
    "data",
    [
        LINES.encode(),
        LINES.encode("utf-8-sig"),
        LINES.replace("\n", "\r\n").encode(),
        LINES.replace("\n", "\r").encode(),
    ],
)
def test_env_file_is_read_with_any_line_ending_or_byte_order_mark(
    tmp_path: Path, check: Run, data: bytes
) -> None:
    (tmp_path / ".env").write_bytes(data)
    done = check()
    assert done.setting("shards") == ("16", ".env line 2, RAFTMQ_SHARDS")
    assert done.setting("cluster-name") == ("blue", ".env line 3, RAFTMQ_CLUSTER_NAME")
    assert (done.code, done.err) == (0, "")


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("RAFTMQ_SHARD=16", "is not a setting and is ignored: did you mean RAFTMQ_SHARDS?"),
        ("raftmq_shards=16", "is not a setting and is ignored: did you mean RAFTMQ_SHARDS?"),
        ("RAFTMQ_SHARDS: 16", "RAFTMQ_SHARDS is ignored; write it as NAME=value"),
        ("RAFTMQ_SHARDS 16", "RAFTMQ_SHARDS is ignored; write it as NAME=value"),
        ("set RAFTMQ_SHARDS=16", "RAFTMQ_SHARDS is ignored; write it as NAME=value"),
        ("export RAFTMQ_SHARDS", "RAFTMQ_SHARDS is ignored; write it as NAME=value"),
        ('APP="a\nRAFTMQ_SHARDS=16\nB=c"', "it is inside a quote that starts on this line"),
        ('APP="a\nRAFTMQ_SHARDS=16\nB="c"', "it is inside a quote that starts on this line"),
    ],
)
def test_malformed_setting_is_reported_and_prevents_cluster_creation(
    tmp_path: Path, check: Run, run: Run, line: str, told: str
) -> None:
    (tmp_path / ".env").write_text(f"# ours\n{line}\n")
    done = check()
    assert (done.code, done.setting("shards")) == (2, ("8", "default"))
    assert ".env line 2: " in done.err
    assert told in done.err
    assert "the default of --shards permanently: set RAFTMQ_SHARDS, or" in done.err
    assert run("node").code == 2
    assert [path.name for path in tmp_path.iterdir()] == [".env"]
    assert check("--shards", 8).code == 0, "an explicit option overrides the typo"


def test_mistyped_setting_does_not_block_existing_data_directory(
    tmp_path: Path, check: Run
) -> None:
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "data.mdb").touch()
    done = check("--data-dir", "old", RAFTMQ_SHARD="16")
    assert "RAFTMQ_SHARD is not a setting" in done.err
    assert "permanently" not in done.err


def test_unrelated_lines_in_env_file_are_ignored(tmp_path: Path, check: Run, run: Run) -> None:
    (tmp_path / ".env").write_text("A=1\nnot a line\nSAY=raftmq\nMY_RAFTMQ_X=1\nRAFTMQ_SHARDS=4\n")
    done = check()
    assert done.setting("shards")[0] == "4"
    assert done.err == "raftmq: .env line 2 is ignored because it is not of the form NAME=value.\n"


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("RAFTMQ_SHARDS=4\nAPP=Größe\n".encode("cp1252"), 2),
        (b"\xef\xbb\xbfA=1\n\xff\n", 2),
        (b"A=1\nB=2\n\0", 3),
        ("RAFTMQ_SHARDS=4\n".encode("utf-16"), 1),
        ("RAFTMQ_SHARDS=4\n".encode("utf-16-le"), 1),
        ("RAFTMQ_SHARDS=4\n".encode("utf-32"), 1),
    ],
)
def test_env_file_must_be_utf_8(tmp_path: Path, check: Run, data: bytes, line: int) -> None:
    (tmp_path / ".env").write_bytes(data)
    done = check()
    assert done.code == 2
    assert done.err == f"raftmq: .env line {line} is not UTF-8 text: save the file as UTF-8\n"


def test_value_with_control_character_is_reported(tmp_path: Path, check: Run) -> None:
    (tmp_path / ".env").write_text("A=1\nRAFTMQ_DATA_DIR=/srv/\x1b\n")
    done = check()
    assert done.code == 2
    assert ".env line 2: the value of RAFTMQ_DATA_DIR has unreadable characters" in done.err


def test_binary_env_file_does_not_break_help_or_version(tmp_path: Path, run: Run) -> None:
    (tmp_path / ".env").write_bytes(b"\x7fELF\0\0\0\1")
    done = run("queue", "list")
    assert (done.code, done.err) == (
        2,
        "raftmq: .env line 1 is not UTF-8 text: save the file as UTF-8\n",
    )
    for words in (("--version",), ("--help",), ("node", "--help"), ("queue", "list", "-h")):
        assert run(*words)[::2] == (0, ""), words


def test_env_file_can_be_overridden_or_disabled(tmp_path: Path, check: Run) -> None:
    (tmp_path / ".env").write_text("RAFTMQ_SHARDS=4\n")
    (tmp_path / "other").write_text("RAFTMQ_SHARDS=5\n")
    assert check(RAFTMQ_ENV_FILE="").setting("shards") == ("8", "default")
    assert check(RAFTMQ_ENV_FILE="other").setting("shards")[0] == "5"
    missing = check(RAFTMQ_ENV_FILE="missing")
    assert (missing.code, "cannot read missing" in missing.err) == (2, True)


@pytest.mark.parametrize("text", ["~/data", "$HOME/data", "${HOME}/data"])
def test_home_directory_is_expanded_in_every_source(tmp_path: Path, check: Run, text: str) -> None:
    wanted = f"{tmp_path}/data"
    assert check("--data-dir", text, HOME=str(tmp_path)).setting("data-dir")[0] == wanted
    done = check(HOME=str(tmp_path), RAFTMQ_DATA_DIR=text)
    assert done.setting("data-dir") == (wanted, "environment, RAFTMQ_DATA_DIR")
    (tmp_path / ".env").write_text(f"RAFTMQ_DATA_DIR={text}\n")
    assert check(HOME=str(tmp_path)).setting("data-dir")[0] == wanted


def test_existing_directory_named_tilde_is_still_used(tmp_path: Path, check: Run) -> None:
    (tmp_path / "~" / "data").mkdir(parents=True)
    done = check("--data-dir", "~/data")
    assert done.setting("data-dir")[0] == "~/data"
    assert "'~/data' is an existing directory and is used" in done.err


def test_reference_to_unset_variable_is_reported(tmp_path: Path, check: Run) -> None:
    assert "uses $NOWHERE, which is not set" in check("--data-dir", "$NOWHERE/data").err
    (tmp_path / ".env").write_text("RAFTMQ_DATA_DIR=${NOWHERE}/data\n")
    assert ".env line 1: RAFTMQ_DATA_DIR uses ${NOWHERE}, which is not set" in check().err


def test_trailing_whitespace_in_values_is_tolerated(check: Run, run: Run) -> None:
    """Docker passes env file lines verbatim, and YAML values may contain newlines."""
    port = free_port()
    done = run(
        *("node", "--check", "--port", free_port(), "--http-port", free_port()),
        RAFTMQ_NODE_ID="n2\r",
        RAFTMQ_PEER_PORT=f"{port}\r",
        RAFTMQ_CLUSTER_NODES=f"n1:127.0.0.2:{port}\n n2:127.0.0.1:{port}\n",
        RAFTMQ_HOST="127.0.0.1\n",
        RAFTMQ_ZONE="cellar ",
        RAFTMQ_SHARDS="16\r",
    )
    assert (done.code, done.err) == (0, "")
    assert done.setting("node-id")[0] == "n2"
    assert done.setting("zone")[0] == "cellar"
    for end, told in (("\r", "whitespace"), ('"', "a quote")):
        done = check(RAFTMQ_CLUSTER_NAME=f"blue{end}")
        assert done.code == 0, "such a cluster name is valid"
        assert f"RAFTMQ_CLUSTER_NAME ends with {told}, which becomes part of the name" in done.err


def test_env_file_quoting_follows_shell_rules(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text(
        "export RAFTMQ_PASSWORD='pa${HOME}ss'\n"
        'RAFTMQ_CLUSTER_SECRET="${HOME}/secret"\n'
        "RAFTMQ_DATA_DIR='${HOME}/data'\n"
        "RAFTMQ_ADMIN_PASSWORD=“smart quotes”\n",
        encoding="utf-8",
    )
    found = read_env_file(tmp_path / ".env", {"HOME": "/root"})
    assert found.values == {
        "RAFTMQ_PASSWORD": "pa${HOME}ss",
        "RAFTMQ_CLUSTER_SECRET": "/root/secret",
        "RAFTMQ_DATA_DIR": "/root/data",
        "RAFTMQ_ADMIN_PASSWORD": "“smart quotes”",
    }
    (told,) = found.misread
    assert told.name == "RAFTMQ_ADMIN_PASSWORD"
    assert told.where.endswith(".env line 4")
    assert "typographic quotes, which become part of its value" in told.why


def test_empty_value_uses_default_with_warning(tmp_path: Path, check: Run) -> None:
    (tmp_path / ".env").write_text("RAFTMQ_SHARDS=\nRAFTMQ_JOIN=\n")
    done = check(RAFTMQ_CLUSTER_NAME="")
    assert done.code == 0
    assert done.err.splitlines() == [
        "raftmq: environment: RAFTMQ_CLUSTER_NAME is empty, so the default raftmq is used",
        "raftmq: .env line 1: RAFTMQ_SHARDS is empty, so the default 8 is used",
    ]


def test_precedence_is_command_line_then_environment_then_file(tmp_path: Path, check: Run) -> None:
    (tmp_path / ".env").write_text("RAFTMQ_SHARDS=4\n")
    assert check().setting("shards")[0] == "4"
    assert check(RAFTMQ_SHARDS="5").setting("shards") == ("5", "environment, RAFTMQ_SHARDS")
    done = check("--shards", 6, RAFTMQ_SHARDS="5")
    assert done.setting("shards") == ("6", "command line")


def test_kubernetes_service_variables_are_ignored(tmp_path: Path, run: Run) -> None:
    of_service = {
        "RAFTMQ_SERVICE_HOST": "192.0.2.1",
        "RAFTMQ_SERVICE_PORT": "7650",
        "RAFTMQ_SERVICE_PORT_CLIENTS": "7650",
        "RAFTMQ_PORT": "tcp://192.0.2.1:7650",
        "RAFTMQ_PORT_7650_TCP": "tcp://192.0.2.1:7650",
        "RAFTMQ_PORT_7650_TCP_PROTO": "tcp",
        "RAFTMQ_PORT_7650_TCP_PORT": "7650",
        "RAFTMQ_PORT_7650_TCP_ADDR": "192.0.2.1",
        "RAFTMQ_HTTP_PORT": "tcp://192.0.2.2:7652",
        "RAFTMQ_HTTP_SERVICE_HOST": "192.0.2.2",
    }
    assert all(is_injected_service_variable(*one) for one in of_service.items())
    (tmp_path / ".env").write_text("RAFTMQ_HTTP_PORT=17652\n")
    done = run("node", "--check", **of_service)
    assert done.setting("port") == ("7650", "default")
    assert done.setting("http-port") == ("17652", ".env line 1, RAFTMQ_HTTP_PORT")
    assert (
        "RAFTMQ_PORT=tcp://192.0.2.1:7650 is ignored because Kubernetes or Docker set it"
        in done.out
    )
    assert "not a setting" not in done.err


def test_every_variable_used_in_project_is_known() -> None:
    """Add a new variable to `NON_OPTION_VARIABLES` if it does not belong to a `raftmq` option."""
    known = names_of(cli) | NON_OPTION_VARIABLES | {"RAFTMQ_SHARD"}  # used as an example of a typo
    suffixes = (".py", ".md", ".yaml", ".yml", ".sh", ".example", ".service", "Dockerfile")
    for part in ("broker", "kombu_transport", "deploy", "docs", "examples", "README.md"):
        paths = [ROOT / part, *(ROOT / part).rglob("*")]
        for path in (path for path in paths if path.is_file() and path.name.endswith(suffixes)):
            for name in re.findall(r"\bRAFTMQ_[A-Z0-9_]*[A-Z0-9]\b", path.read_text()):
                assert name in known or is_injected_service_variable(name, "/raftmq"), (
                    f"{name} in {path}"
                )


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("SHARD", "SHARDS"),
        ("NUM_SHARDS", "SHARDS"),
        ("SHARD_COUNT", "SHARDS"),
        ("CLUSTER", "CLUSTER_NAME"),
        ("NODES", "CLUSTER_NODES"),
        ("NODEID", "NODE_ID"),
        ("DATADIR", "DATA_DIR"),
        ("JION", "JOIN"),
        ("QUEUE_MAX", "QUEUES_MAX"),
    ],
)
def test_mistyped_variable_gets_suggestion(typed: str, meant: str) -> None:
    assert nearest(f"RAFTMQ_{typed}", names_of(cli)) == f"RAFTMQ_{meant}"


@pytest.mark.parametrize("own", ["VERSION", "NAMESPACE", "REPLICAS", "IMAGE_TAG"])
def test_unrelated_variable_gets_no_suggestion(own: str) -> None:
    assert nearest(f"RAFTMQ_{own}", names_of(cli)) == ""


def test_check_reports_every_port_in_use(check: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("", 0)) as other:
        ports = [taken.getsockname()[1] for taken in (one, other)]
        done = check("--port", ports[0], "--http-port", ports[1])
    assert done.code == 2
    for port, name in zip(ports, ("--port", "--http-port"), strict=True):
        assert f"127.0.0.1:{port} (in use): choose another {name}," in done.err


def test_check_reports_owner_of_data_directory(tmp_path: Path, check: Run) -> None:
    def make(node: str) -> LmdbStore:
        own = Identity(Config().cluster_id.hex(), node)
        return LmdbStore.open(tmp_path / node, own, {}, map_bytes=1 << 20, cache_bytes=1 << 20)

    store = make("n1")
    assert f"{tmp_path}/n1 is locked by another process" in check("--data-dir", "n1").err
    store.close()
    make("n2").close()
    before = (tmp_path / "n1" / "data.mdb").read_bytes()
    done = check("--data-dir", "n1")
    assert (done.code, done.err) == (0, "")
    assert f"{tmp_path}/n1 contains the data of node n1 of cluster 'raftmq'" in done.out
    assert "belongs to node 'n2', but this is node 'n1'" in check("--data-dir", "n2").err
    assert "belongs to cluster" in check("--data-dir", "n1", "--cluster-name", "other").err
    assert (tmp_path / "n1" / "data.mdb").read_bytes() == before


@pytest.mark.parametrize(("offset", "option"), [(1, "--port"), (100, "--port"), (202, "--http")])
def test_dev_starts_no_node_if_port_is_in_use(
    tmp_path: Path, run: Run, offset: int, option: str
) -> None:
    port = free_ports(3)
    with socket.create_server(("127.0.0.1", port + offset)):
        done = run("dev", "--port", port, "--data-dir", "data")
    assert (done.code, done.out, len(done.err.splitlines())) == (2, "", 1)
    assert f"127.0.0.1:{port + offset} (in use): choose another {option}" in done.err
    assert list(tmp_path.iterdir()) == []


def test_dev_rejects_overlapping_port_ranges(run: Run) -> None:
    port = free_ports(3)
    done = run("dev", "--port", port, "--http-port", port + 1)
    assert done.err.startswith(f"raftmq: n1 and n2 would share port {port + 1}: choose another")


def create_dev_directory(folder: Path, count: int) -> None:
    """Create the first node's data directory as `raftmq dev --data-dir` would leave it."""
    nodes = tuple(Peer(f"n{i}", "127.0.0.1", 7750 + i) for i in range(1, count + 1))
    charter = founding_identity(Config(cluster_nodes=nodes, peer_port=7751))
    own = Identity(charter.cluster.hex(), "n1")
    path = folder / "n1"
    with closing(LmdbStore.open(path, own, {}, map_bytes=1 << 20, cache_bytes=1 << 20)) as store:
        store.write_meta(NAME, encode_identity(charter))


@pytest.mark.timeout(60)  # with too few nodes, `dev` would start and never exit
def test_dev_takes_node_count_from_data_directory(tmp_path: Path, run: Run) -> None:
    create_dev_directory(tmp_path / "d1", 5)
    port = free_ports(5)
    with socket.create_server(("127.0.0.1", port + 4)):  # block the fifth node's port
        done = run("dev", "--port", port, "--data-dir", "d1")
    assert (done.code, f"127.0.0.1:{port + 4} (in use)" in done.err) == (2, True)


def test_dev_rejects_node_count_that_conflicts_with_data_directory(
    tmp_path: Path, run: Run
) -> None:
    create_dev_directory(tmp_path / "d1", 3)
    done = run("dev", "--data-dir", "d1", "--nodes", 1)
    told = "raftmq: d1 holds a cluster of 3 nodes: use --nodes 3, or choose another directory\n"
    assert done == (2, "", told)
    done = run("dev", "--data-dir", "d1/n1")
    assert (done.code, "is the data directory of a single node" in done.err) == (2, True)


def test_dev_creates_no_cluster_with_mistyped_setting(tmp_path: Path, run: Run) -> None:
    done = run("dev", "--data-dir", "new", RAFTMQ_SHARD="16")
    assert (done.code, "RAFTMQ_SHARD (environment) is not a setting" in done.err) == (2, True)
    assert list(tmp_path.iterdir()) == []


def test_check_prints_settings_along_with_errors(check: Run) -> None:
    done = check("--node-id", "n9")
    assert done.setting("node-id") == ("n9", "command line")
    assert (done.code, "--node-id 'n9' is not one of" in done.err) == (2, True)


def test_invalid_value_error_names_variable_and_masks_password(check: Run) -> None:
    told = "Invalid value for '--shards' (env var: 'RAFTMQ_SHARDS'): 'many' is not a valid integer"
    assert told in check(RAFTMQ_SHARDS="many").err
    done = check("--join", "raftmq://me:geheim@192.0.2.1:7651")
    assert done.setting("join")[0] == "raftmq://me:***@192.0.2.1:7651"
    assert (done.code, "geheim" in done.out + done.err) == (2, False)


def test_settings_accept_units_and_thousands_separators(check: Run) -> None:
    done = check(
        *("--store-bytes-max", "10GB", "--cache-bytes-max", "64 MiB", "--scrub-bytes-per-s=4000"),
        RAFTMQ_GRACE_MS="5s",
        RAFTMQ_GRACE_MS_MAX="1H",
        RAFTMQ_AUDIT_MS="250",
        RAFTMQ_QUEUES_MAX="20,000",
    )
    assert done.code == 0, done.err
    for name, value in {
        "store-bytes-max": 10**10,
        "cache-bytes-max": 64 << 20,
        "scrub-bytes-per-s": 4000,
        "grace-ms": 5000,
        "grace-ms-max": 3_600_000,
        "audit-ms": 250,
        "queues-max": 20_000,
    }.items():
        assert done.setting(name)[0] == str(value)
    for wrong, told in (
        ({"RAFTMQ_GRACE_MS": "1,5h"}, "'1,5h' is not a duration: use a value such as 90s"),
        (
            {"RAFTMQ_STORE_BYTES_MAX": "10G"},
            "'10G' is not a size: use a value such as 1000000, 10MB",
        ),
        ({"RAFTMQ_QUEUES_MAX": "20,00"}, "'20,00' is not a valid integer"),
        ({"RAFTMQ_SHARDS": "8s"}, "'8s' is not a valid integer"),
    ):
        assert told in check(**wrong).err


def test_help_lists_common_settings_and_help_all_lists_all(run: Run) -> None:
    few, all_of_them = (run("node", word).out for word in ("--help", "--help-all"))
    shown = re.findall(r"^  --([a-z-]+)", few, re.MULTILINE)
    assert {"node-id", "cluster-nodes", "data-dir", "port", "check", "help-all"} <= set(shown)
    assert len(shown) < 25
    for field in fields(Config):
        name = option(field.name)
        assert re.search(rf"^  {name}(, \S+)?( [A-Z]+)?\s+\S", all_of_them, re.MULTILINE), name
        assert field.metadata["help"].endswith((".", "..."))


def test_systemd_unit_makes_node_read_its_env_file(tmp_path: Path, check: Run) -> None:
    unit = ConfigParser(interpolation=None)
    unit.read(ROOT / "deploy" / "raftmq.service")
    program, *words = unit["Service"]["ExecStart"].split()
    assert (Path(program).name, words) == ("raftmq", ["node"])  # the command that `check` runs
    environment = dict(each.split("=") for each in unit["Service"]["Environment"].split())
    file = tmp_path / Path(environment["RAFTMQ_ENV_FILE"]).name
    file.write_text("RAFTMQ_SHARDS=16\n")
    done = check(**{**environment, "RAFTMQ_ENV_FILE": str(file)})
    assert done.setting("shards")[0] == "16"


@pytest.mark.slow
def test_files_from_certificate_script_pass_check(tmp_path: Path, check: Run) -> None:
    """The script runs twice, as it would when certificates are renewed."""
    for _ in range(2):
        require_openssl()
        script = ROOT / "deploy" / "certificates.sh"
        subprocess.run([script, "n1,127.0.0.1", "n2"], cwd=tmp_path, check=True, timeout=60)
    compose = (ROOT / "deploy" / "compose.secure.yaml").read_text()
    settings = dict(re.findall(r"^  (RAFTMQ_\w+): /etc/raftmq/(\S+)$", compose, re.MULTILINE))
    assert len(settings) == 5
    for folder in (tmp_path / "n1", tmp_path / "n2"):
        assert {path.name for path in folder.iterdir()} == set(settings.values())
        done = check(
            "--advertise-host",
            folder.name if folder.name == "n2" else "127.0.0.1",
            **{name: str(folder / file) for name, file in settings.items()},
        )
        assert (done.code, done.err) == (0, "")
        assert "reject" not in done.out


def test_kubernetes_manifest_settings_pass_check(tmp_path: Path, run: Run) -> None:
    documents = list(yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text()))
    pods = next(each["spec"] for each in documents if each["kind"] == "StatefulSet")
    (container,) = pods["template"]["spec"]["containers"]
    names = ",".join(["raftmq", *(f"raftmq-{n}.raftmq-nodes" for n in range(pods["replicas"]))])
    require_openssl()
    script = ROOT / "deploy" / "certificates.sh"
    subprocess.run([script, names], cwd=tmp_path, check=True, timeout=60)
    for number in range(pods["replicas"]):
        given = {
            each["name"]: each.get("value", f"raftmq-{number}").replace(
                "/etc/raftmq", str(tmp_path / "raftmq")
            )
            for each in container["env"]
            if not each.get("valueFrom", {}).get("secretKeyRef", {}).get("optional")
        }
        given |= {"RAFTMQ_HOST": "0.0.0.0", "RAFTMQ_PEER_HOST": "0.0.0.0"}
        # The manifest's ports are the defaults, which a developer's own node may be using.
        peer_port = free_port()
        given |= next(each["data"] for each in documents if each["kind"] == "ConfigMap")
        given["RAFTMQ_CLUSTER_NODES"] = given["RAFTMQ_CLUSTER_NODES"].replace(
            ":7651", f":{peer_port}"
        )
        ports = ("--port", free_port(), "--peer-port", peer_port, "--http-port", free_port())
        done = run("node", "--check", *ports, **given)
        assert (done.code, done.err) == (0, "")
        assert done.setting("node-id")[0] == f"raftmq-{number}"


@pytest.mark.parametrize("name", ["PATIENCE_MS", "NEAR_USES_MIN", "NEAR_USES_MAX", "ZZZ"])
def test_node_reports_unknown_setting(tmp_path: Path, check: Run, name: str) -> None:
    warning = f"RAFTMQ_{name} is not a setting and is ignored"
    assert warning in check(**{f"RAFTMQ_{name}": "7"}).err
    (tmp_path / ".env").write_text(f"RAFTMQ_{name}=7\n")
    assert f".env line 1: {warning}" in check().err
    assert check(option(name.lower()), 7).code == 2


def test_single_node_needs_no_node_list(run: Run) -> None:
    port = free_port()
    ports = ("--port", free_port(), "--peer-port", port, "--http-port", free_port())
    done = run("node", "--check", "--node-id", "web1", *ports)
    assert done.code == 0, done.err
    assert done.setting("cluster-nodes") == (f"web1:127.0.0.1:{port}", "default")


def test_single_node_can_restart_with_different_peer_port(run: Run, tmp_path: Path) -> None:
    create_dev_directory(tmp_path, 1)
    port = free_port()
    ports = ("--port", free_port(), "--peer-port", port, "--http-port", free_port())
    done = run("node", "--check", "--data-dir", "n1", *ports)
    assert done.code == 0, done.err
    assert done.setting("cluster-nodes")[0] == f"n1:127.0.0.1:{port}"


def test_check_explains_what_empty_directory_leads_to(check: Run) -> None:
    assert "create cluster 'raftmq', because its settings list no other node" in check().out
    port = free_port()
    peers = ("--peer-port", port, "--cluster-nodes", f"n1:127.0.0.1:{port},n2:127.0.0.2:{port}")
    assert "running it. If n1 has had data there, it will be rebuilt\n" in check(*peers).out
    assert "rebuilt after `raftmq node rebuild`" in check(*peers, "--no-auto-repair").out


def test_check_reports_requested_rebuild(run: Run, check: Run) -> None:
    Path("empty").mkdir()
    done = run("node", "rebuild", "--data-dir", "empty", "--yes")
    assert done.code == 0 and "empty is empty; check --data-dir" in done.err
    assert "is marked to be rebuilt" in check("--data-dir", "empty").out
