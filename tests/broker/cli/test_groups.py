"""`raftmq` and its groups without a command."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.early_options import move_options
from broker.cli.root import _IN_RABBITMQ, cli, main

NOT_LOADED = ("broker.server", "broker.shard", "broker.client", "prometheus_client", "celery")
GROUPS = [name for name, command in cli.commands.items() if hasattr(command, "commands")]


@pytest.mark.parametrize("words", [[], *([name] for name in GROUPS if name != "node")], ids=str)
def test_a_group_without_a_command_prints_its_help_as_it_is(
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


def test_the_help_answers_questions_with_commands_that_exist() -> None:
    text = CliRunner().invoke(cli, ["--help"]).output
    answers = re.findall(r"^  .*\?  +raftmq (.+)$", text, re.MULTILINE)
    assert len(answers) == 14
    for answer in answers:
        words = [word for word in answer.split() if not word.isupper()]
        found = CliRunner().invoke(cli, [*words[:2], "--help"])
        assert found.exit_code == 0, answer
        assert all(option in found.output for option in words[2:] if option.startswith("-"))


def test_names_of_rabbitmqctl_lead_to_commands_that_exist() -> None:
    for name, answer in _IN_RABBITMQ.items():
        asked = CliRunner().invoke(cli, [name, "--vhost", "/"])
        assert asked.exit_code == 2 and f"`raftmq {answer}`" in asked.output
        assert CliRunner().invoke(cli, [*answer.split(), "--help"]).exit_code == 0


def test_a_command_without_its_group_leads_to_the_whole_one() -> None:
    asked = CliRunner().invoke(cli, ["rebalance"])
    assert (asked.exit_code, "`raftmq cluster rebalance`?" in asked.output) == (2, True)
    asked = CliRunner().invoke(cli, ["move", "letters"])
    assert "`raftmq message move` or `raftmq queue move`?" in asked.output
    assert "No such command 'queu'" in CliRunner().invoke(cli, ["queu", "list"]).output


def test_an_option_without_its_value_is_not_sent_to_the_help_of_another_command(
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
def test_options_of_all_commands_also_stand_before_them(typed: str, read: str) -> None:
    assert move_options(cli, typed.split()) == read.split()


def test_an_early_option_does_what_it_does_behind_the_command(tmp_path: Path) -> None:
    asked = CliRunner(env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert asked.invoke(cli, ["-o", "json", "context", "list"]).output == "[]\n"
    refused = asked.invoke(cli, ["--context", "prod", "completion", "bash"])
    assert refused.exit_code == 2 and "No such option" in refused.output


def test_a_command_starts_without_loading_the_node() -> None:
    program = f"import sys, broker.cli; print(*(set(sys.modules) & {set(NOT_LOADED)}))"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (ran.stdout.strip(), ran.stderr) == ("", "")
