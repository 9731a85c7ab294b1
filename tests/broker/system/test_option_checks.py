"""Tests that no command ignores a repeated or empty value, or crashes on invalid input."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from broker.cli import cli
from broker.errors import ConfigError
from broker.system.option_checks import EMPTY_OPTIONS, EMPTY_PARAMETERS, NodeSetting
from tests.support.cluster import python_environment


def walk(group: click.Group, *path: str) -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        yield " ".join((*path, name)), command
        if isinstance(command, click.Group):
            yield from walk(command, *path, name)


COMMANDS = dict(walk(cli))
OPTIONS = [
    (path, param)
    for path, command in COMMANDS.items()
    for param in command.params
    if isinstance(param, click.Option) and not param.is_flag
]


def usage_error(path: str, *words: str) -> str:
    """Return a command line's usage error, or "". `--help` stops a valid one from running."""
    try:
        cli.main([*path.split(), "--help", *words], "raftmq", standalone_mode=False)
    except click.UsageError as error:
        return error.message
    return ""


@pytest.mark.slow
def test_repeated_option_is_rejected_by_every_command() -> None:
    single = [
        (path, option)
        for path, option in OPTIONS
        if not option.multiple and not isinstance(option, NodeSetting)
    ]
    assert len(single) > 300
    for path, option in single:
        error = usage_error(path, option.opts[0], "1", f"{option.opts[-1]}=2")
        assert "is repeated with different values" in error, (path, option.opts)


@pytest.mark.slow
def test_empty_option_is_rejected_by_every_command() -> None:
    for path, option in OPTIONS:
        has_meaning = option.opts[-1] in EMPTY_OPTIONS or (path, option.name) in EMPTY_PARAMETERS
        if not has_meaning and not isinstance(option, NodeSetting):
            # `--watch ""` is --watch without a value, followed by an argument.
            words = ["--watch="] if option.name == "watch" else [option.opts[0], ""]
            assert "is empty" in usage_error(path, *words), (path, option.opts)


def test_empty_argument_is_rejected_by_every_command() -> None:
    for path, command in COMMANDS.items():
        arguments = [param for param in command.params if isinstance(param, click.Argument)]
        for argument in arguments:
            error = usage_error(path, *("" if each is argument else "1" for each in arguments))
            assert ("is empty" in error) != ((path, argument.name) in EMPTY_PARAMETERS), path


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("queue create", ["q", "--argument", "a=1", "--argument", "a=2"]),
        ("publish", ["q", "x", "--header", "a=1", "--header", "a=2"]),
        ("cluster limits", ["--set", "a=1", "--set", "a=2"]),
    ],
)
def test_option_that_sets_same_name_twice_is_rejected(path: str, words: list[str]) -> None:
    assert "sets a twice" in usage_error(path, *words)


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("task list", ["--task", "a", "--task", "a", "--json", "--json"]),
        ("task list", ["--", "--task", "a", "--task", "b"]),
        ("queue purge", ["q", "--id", "1", "--id", "2"]),
        ("queue move", ["q", "--exchange", "", "--routing-key", ""]),
        ("policy set", ["all", "", "max-length=1"]),
        ("node", ["--join", "", "--zone", ""]),
    ],
)
def test_harmless_repeated_or_empty_values_are_accepted(path: str, words: list[str]) -> None:
    assert usage_error(path, *words) == ""


def test_option_before_subcommand_counts_as_repetition() -> None:
    assert "--url is repeated" in usage_error("--url a queue list", "--watch", "--url", "b")


def test_repeated_node_setting_only_warns(capsys: pytest.CaptureFixture[str]) -> None:
    assert usage_error("node", "--port", "1", "--port", "2") == ""
    assert capsys.readouterr().err == "raftmq: --port is repeated; the last value applies\n"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["failures", "--since", "yesterday", "13:05"], "use --since 'yesterday 13:05'"),
        (["list", "13:05", "--until", "2030-01-31"], "use --until '2030-01-31 13:05'"),
        (["list", "--since", "1h", "30m"], "use --since '1h 30m'"),
        (["list", "--since", "2h", "ago"], "use --since '2h ago'"),
        (["list", "--since", "13:05", "+01:00"], "looks like part of the time"),
        (["list", "--since", "1:05", "pm"], "'1:05 pm' is not a valid time"),
        (["failures", "--since", "yesterday", "9am"], "'yesterday 9am' is not a valid time"),
        (["failures", "--since", "today", "1:05PM"], "'today 1:05PM' is not a valid time"),
        (["failures", "--since", "yesterday", "9", "am"], "is not a valid time"),
        (["failures", "--since", "08:00", "yesterday"], "'08:00 yesterday' is not a valid time"),
        (["list", "--since", "202612261000"], "is not a valid time"),
        (["list", " "], "is blank"),
        (["retry", "--since", "1h", "--task", " "], "task is blank"),
        (["retry", "--task", "a", "--since", " "], "is not a valid time"),
        (["retry", "--since", "1h", "--state", ","], "does not name a state"),
        (["retry", "--error", "shop."], "no class name"),
    ],
)
def test_ambiguous_or_invalid_filter_is_rejected_before_connecting(
    words: list[str], message: str
) -> None:
    with pytest.raises(ConfigError) as raised:
        cli.main(["task", *words], standalone_mode=False)
    assert message in str(raised.value)


@pytest.mark.parametrize("depth", [901, 100_000])
@pytest.mark.parametrize(
    "template",
    [
        "task send t --args {}",
        'task send t --kwargs {{"a":{}}}',
        'policy set p q {{"a":{}}}',
        "queue create q --argument a={}",
    ],
)
def test_deeply_nested_json_is_usage_error(template: str, depth: int) -> None:
    words = template.format("[" * depth + "]" * depth).split()
    with pytest.raises(click.BadParameter, match="nested more than 900 levels"):
        cli.main(words, standalone_mode=False)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has an ASCII file system encoding")
@pytest.mark.parametrize(
    ("words", "env_file"), [(["--cluster-name", "café"], ""), ([], "RAFTMQ_DATA_DIR=café\n")]
)
def test_non_ascii_setting_in_ascii_locale_gives_one_line_error(
    words: list[str], env_file: str, tmp_path: Path
) -> None:
    (tmp_path / ".env").write_text(env_file, encoding="utf-8")
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    result = subprocess.run(
        [sys.executable, "-m", "broker.cli", "node", "--check", *words],
        cwd=tmp_path,
        env=python_environment(RAFTMQ_ENV_FILE=".env", **locale),
        capture_output=True,
        check=False,
    )
    assert result.returncode == 2
    (line,) = result.stderr.splitlines()
    assert b"set PYTHONUTF8=1" in line
