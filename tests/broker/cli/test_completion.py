"""Tests for shell completion."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from broker.cli import main
from broker.cli.commands.completion import COMPLETE


def run_main(capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code
    return capsys.readouterr().out


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_calls_raftmq(
    shell: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if shell == "bash" and shutil.which("bash") is None:
        pytest.skip("click asks bash for its version")
    monkeypatch.setattr(sys, "argv", ["raftmq", "completion", shell])
    assert f"{COMPLETE}={shell}_complete" in run_main(capsys)


@pytest.mark.parametrize(
    ("shell", "check"), [("bash", "-n"), ("zsh", "-n"), ("fish", "--no-execute")]
)
def test_completion_script_has_valid_syntax(
    shell: str,
    check: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    monkeypatch.setattr(sys, "argv", ["raftmq", "completion", shell])
    script = tmp_path / "script"
    script.write_text(run_main(capsys))
    done = subprocess.run([shell, check, str(script)], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_fish_completion_preserves_commas_in_names(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["raftmq", "completion", "fish"])
    assert 'string split --max 1 ","' in run_main(capsys)


@pytest.mark.parametrize(
    ("line", "completed"),
    [
        ("raftmq queue pu", "plain,purge"),
        ("raftmq --context prod queue pu", "plain,purge"),
        ("raftmq queue --url raftmq://n1:1 pu", "plain,purge"),
        ("raftmq --out", "plain,--output"),
        ("raftmq --output=jsonl", "plain,jsonl"),
        ("raftmq queue list -o jsonl", "plain,jsonl"),
    ],
)
def test_bash_completion_parses_raw_command_line(
    line: str,
    completed: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sys, "argv", ["raftmq"])
    monkeypatch.setenv(COMPLETE, "bash_complete")
    monkeypatch.setenv("_RAFTMQ_LINE", line)
    monkeypatch.setenv("_RAFTMQ_BREAKS", "\"'><=;|&(:")
    assert run_main(capsys).split() == [completed]
