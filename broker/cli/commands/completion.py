"""`raftmq completion SHELL`: the script with which a shell completes commands and names.

The scripts are click's. They run this program to get the possible completions. For names of queues
and exchanges the program opens a session with the cluster, for names of nodes it sends a request.

bash also splits words at `:` and `=`, and replaces only the part after the last of them:

    raftmq --url raftmq://n1 queue purge shop:pa     what the user types
    raftmq --url raftmq : //n1 queue purge shop : pa     what click would get

So this module has its own script for bash, which passes on the whole line.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Final

import click
import msgspec
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    add_completion_class,
    get_completion_class,
    split_arg_string,
)

from broker.cli.addresses import NodeSearch, client_url
from broker.errors import ConfigError, RaftMQError
from broker.wire.status import decode_cluster

COMPLETE = "_RAFTMQ_COMPLETE"
"""The shell sets this variable when it asks for completions."""
PATIENCE_S = 1.0
"""Longest wait for the cluster. It is short, because the user waits for the completion."""
_LINE: Final = "_RAFTMQ_LINE"
"""Variable with the text before the cursor."""
_BREAKS: Final = "_RAFTMQ_BREAKS"
"""Variable with the characters at which bash splits words."""
_SPECIAL: Final = re.compile(r"""[\s"'`\\$&|;<>()*?!#~{}\[\]^]""")
"""Characters with a special meaning in shells."""


class _Bash(BashComplete):
    """Reads the whole line that this script passes on. A shell that is still open may have click's
    own script, which passes words."""

    source_template = f"""\
%(complete_func)s() {{
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        case $line in
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
            plain,*) COMPREPLY+=("${{line#plain,}}") ;;
        esac
    done < <({_LINE}="${{COMP_LINE:0:COMP_POINT}}" {_BREAKS}="$COMP_WORDBREAKS" \\
        %(complete_var)s=bash_complete "$1")
}}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""

    def get_completion_args(self) -> tuple[list[str], str]:
        """Return (the complete words, the incomplete last word)."""
        line = os.environ.get(_LINE)
        if line is None:
            return super().get_completion_args()
        words = split_arg_string(line)[1:]
        is_begun = bool(words) and not line[-1:].isspace()
        return (words[:-1], words[-1]) if is_begun else (words, "")

    def format_completion(self, item: CompletionItem) -> str:
        """Leave out the part of the word that bash does not replace."""
        _, begun = self.get_completion_args()
        breaks = os.environ.get(_BREAKS, "")
        kept = max((begun.rfind(each) + 1 for each in breaks), default=0)
        value = str(item.value)
        if value.startswith(begun[:kept]):
            value = value[kept:]
        return f"{item.type},{value}"


class _Fish(FishComplete):
    """Accepts names with commas. Click's script would cut them at the first comma."""

    source_template = FishComplete.source_template.replace(
        'string split ","', 'string split --max 1 ","'
    )


def serve_bash() -> None:
    """Let click use the script above for bash."""
    add_completion_class(_Bash, "bash")


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the script that completes commands, options and names in a shell.

    It completes names of queues, exchanges, nodes and contexts.

    \b
      bash  eval "$(raftmq completion bash)"              in ~/.bashrc
      zsh   eval "$(raftmq completion zsh)"               in ~/.zshrc, after compinit
      fish  raftmq completion fish > ~/.config/fish/completions/raftmq.fish
    """
    found = {"bash": _Bash, "fish": _Fish}.get(shell) or get_completion_class(shell)
    assert found is not None, "click supports all three shells"
    root = click.get_current_context().find_root().command
    click.echo(found(root, {}, "raftmq", COMPLETE).source())


def queue_names(ctx: click.Context, parameter: click.Parameter, begun: str) -> list[str]:
    """Return the queues of the virtual host that begin with this text; none if no node answers."""
    return _named(ctx, "queues", begun)


def exchange_names(ctx: click.Context, parameter: click.Parameter, begun: str) -> list[str]:
    """Return the exchanges of the virtual host that begin with this text."""
    return _named(ctx, "exchanges", begun)


def node_names(ctx: click.Context, parameter: click.Parameter, begun: str) -> list[str]:
    """Return the nodes of the cluster that begin with this text, except removed ones."""
    search = NodeSearch([str(ctx.params.get("url") or "")])
    try:
        for code, answer in search.answers("/cluster/members", PATIENCE_S):
            if code == 200:
                seen = decode_cluster(answer).nodes
                return _fitting([each.node for each in seen if each.state != "removed"], begun)
    except (ConfigError, msgspec.DecodeError):
        pass
    return []


def _named(ctx: click.Context, kind: str, begun: str) -> list[str]:
    from broker.client import Client

    try:
        url = client_url(str(ctx.params.get("url") or ""))
        with Client(url, name="raftmq", connect_timeout=PATIENCE_S, timeout=PATIENCE_S) as client:
            seen = client.inspect(kind)
            vhost = client.address.vhost
    except (ConfigError, RaftMQError):
        return []
    return _fitting(
        [each["name"] for each in seen if each["vhost"] == vhost and not each.get("exclusive")],
        begun,
    )


def _fitting(names: Iterable[str], begun: str) -> list[str]:
    """Return the names that begin with this text. Leave out names with special characters, which a
    shell could split into several words or run as a command."""
    return sorted(name for name in names if name.startswith(begun) and not _SPECIAL.search(name))
