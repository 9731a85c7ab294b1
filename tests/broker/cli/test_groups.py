"""Tests for the top-level `raftmq` command and its command groups."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.early_options import move_options
from broker.cli.root import _IN_RABBITMQ, cli, main

NOT_LOADED = ("broker.server", "broker.core.shard", "broker.client", "prometheus_client", "celery")
GROUPS = [name for name, command in cli.commands.items() if hasattr(command, "commands")]


@pytest.mark.parametrize("words", [[], *([name] for name in GROUPS if name != "node")], ids=str)
def test_group_without_subcommand_prints_help(
    words: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    said = []
    for asked in (words, [*words, "--help"]):
        monkeypatch.setattr(sys, "argv", ["raftmq", *asked])
        with pytest.raises(SystemExit) as ended:
            main()
        assert not ended.value.code
        said.append(capsys.readouterr())
    bare, asked_for = said
    assert bare.out.startswith(f"Usage: {' '.join(['raftmq', *words])} [OPTIONS] COMMAND")
    assert bare == asked_for
    assert bare.err == ""


def test_help_examples_refer_to_existing_commands() -> None:
    text = CliRunner().invoke(cli, ["--help"]).output
    answers = re.findall(r"^  .*\?  +raftmq (.+)$", text, re.MULTILINE)
    assert len(answers) == 14
    for answer in answers:
        words = [word for word in answer.split() if not word.isupper()]
        found = CliRunner().invoke(cli, [*words[:2], "--help"])
        assert found.exit_code == 0, answer
        assert all(option in found.output for option in words[2:] if option.startswith("-"))


def test_rabbitmqctl_command_names_suggest_equivalents() -> None:
    for name, answer in _IN_RABBITMQ.items():
        asked = CliRunner().invoke(cli, [name, "--vhost", "/"])
        assert asked.exit_code == 2 and f"`raftmq {answer}`" in asked.output
        assert CliRunner().invoke(cli, [*answer.split(), "--help"]).exit_code == 0


def test_subcommand_without_group_suggests_full_command() -> None:
    asked = CliRunner().invoke(cli, ["rebalance"])
    assert (asked.exit_code, "`raftmq cluster rebalance`?" in asked.output) == (2, True)
    asked = CliRunner().invoke(cli, ["move", "letters"])
    assert "`raftmq message move` or `raftmq queue move`?" in asked.output
    assert "No such command 'queu'" in CliRunner().invoke(cli, ["queu", "list"]).output


def test_missing_option_value_does_not_point_to_wrong_help(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["raftmq", "queue", "purge", "celery", "--task"])
    with pytest.raises(SystemExit):
        main()
    assert capsys.readouterr().err == "raftmq: Option '--task' requires an argument.\n"


@pytest.mark.parametrize(
    ("typed", "read"),
    [
        ("--context prod queue list", "queue list --context prod"),
        ("queue --context prod list --all", "queue list --context prod --all"),
        (
            "--url=http://a:1 -ojson --json queue purge a",
            "queue purge --url=http://a:1 -ojson --json a",
        ),
        ("--watch 5 --yes queue show 7", "queue show --watch=5 --yes 7"),
        ("--watch queue show 7", "queue show --watch=2 7"),
        ("--context queue node --check", "node --context queue --check"),
        ("--context prod --help", "--help"),
        ("--context prod queue", "queue"),
        ("--context prod quue list", "quue list"),
        ("--context", "--context"),
        ("-- queue list", "-- queue list"),
        ("publish a --context prod", "publish a --context prod"),
    ],
)
def test_global_options_are_accepted_before_subcommand(typed: str, read: str) -> None:
    assert move_options(cli, typed.split()) == read.split()


def test_option_behaves_the_same_before_and_after_subcommand(tmp_path: Path) -> None:
    asked = CliRunner(env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert asked.invoke(cli, ["-o", "json", "context", "list"]).output == "[]\n"
    refused = asked.invoke(cli, ["--context", "prod", "completion", "bash"])
    assert refused.exit_code == 2 and "No such option" in refused.output


def test_cli_import_does_not_load_server_modules() -> None:
    program = f"import sys, broker.cli; print(*(set(sys.modules) & {set(NOT_LOADED)}))"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (ran.stdout.strip(), ran.stderr) == ("", "")
