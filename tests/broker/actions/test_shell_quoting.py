"""Tests that printed commands are quoted so that they can be pasted into a shell."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import broker
from broker.actions.shell_words import command_line, quoted, targeting

WORDS = [
    *("plain", "", "two words", "it's", "it's $HOME!", "`id`", "a\\tb", "*", "~", "=ls", "{a,b}"),
    *("no\u00a0break", "tab\tb", "line\nend\n", "\x1b[2J'\\", "\u202eabc", "\x01ff", "\udce9"),
]
NAMES_WITHOUT_SPECIAL_CHARACTERS = re.compile(r"raftmq (cluster|context|manual) ")
"""Names of nodes, contexts and manual pages are restricted to characters that need no quotes."""


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
def test_quoted_words_pass_through_shell_unchanged() -> None:
    script = "printf '%s\\0' " + " ".join(map(quoted, WORDS))
    output = subprocess.run(["bash"], input=script.encode(), capture_output=True, check=True).stdout
    assert output.decode("utf-8", "surrogateescape").split("\0")[:-1] == WORDS
    assert script.replace("\u00a0", " ").isprintable()


def test_argument_with_leading_dash_follows_the_options() -> None:
    line = command_line("queue browse", "-q", state="parked", task="")
    assert line == "raftmq queue browse --state parked -- -q"


def test_suggested_command_includes_option_for_target_cluster() -> None:
    with targeting({"context": "prod"}):
        assert command_line("task show", "t") == "raftmq task show t --context prod"
    assert command_line("task show", "t") == "raftmq task show t"


def test_no_command_interpolates_an_unquoted_value() -> None:
    unquoted = re.compile(r"(?:`|: |  |f\")(raftmq [a-z][-a-z ]*\{(?!quoted?\()[a-z][^}]*\})")
    found = [
        (path.name, command)
        for path in Path(broker.__file__).parent.rglob("*.py")
        for command in unquoted.findall(path.read_text())
        if not NAMES_WITHOUT_SPECIAL_CHARACTERS.match(command)
    ]
    assert found == []
