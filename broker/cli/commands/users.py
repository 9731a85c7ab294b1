"""The `raftmq user` commands, which manage users, passwords and roles.

Passwords are never passed as options, because other users could read them in the process list.
"""

import sys
from pathlib import Path

import click

from broker.actions.users import find_user
from broker.cli.action_commands import add_actions
from broker.cli.confirmation import prompt
from broker.cli.connection import connected, options, seconds, url_option
from broker.cli.output import Group
from broker.cli.terminal import echo
from broker.security.credentials import (
    MIN_LENGTHS,
    password_in,
    read_password,
    strip_trailing_blanks,
)
from broker.system.text_files import decode_text, read_limited
from broker.wire.access import ALL_VHOSTS, ROLES
lazy from broker.client import Client
lazy from broker.security.credentials import generate_password

role_option = click.option(
    "--role",
    type=click.Choice(list(ROLES)),
    default="app",
    show_default=True,
    help="The user's role.",
)
vhosts_option = click.option(
    "--vhost",
    "vhosts",
    multiple=True,
    help=("Virtual host, or * for all. Can be repeated. [default: /, or * for the admin role]"),
)
password_option = click.option(
    "--password-file",
    metavar="FILE",
    help="File that contains the password, or - for standard input. By default, a password is "
    "generated.",
)


@click.group("user", cls=Group)
def user() -> None:
    """Manage users, passwords and roles."""


@user.command("add")
@click.argument("name")
@options(role_option, vhosts_option, password_option, url_option)
def add(name: str, role: str, vhosts: tuple[str, ...], password_file: str | None, url: str) -> None:
    """Add a user and print the generated password.

    The password is shown only once. It can be used in a URL without escaping:

    \b
      raftmq user add shop --vhost shop
      raftmqs://shop:PASSWORD@192.0.2.1/shop
    """
    grants = dict.fromkeys(_vhosts_or_default(role, vhosts), role)
    password = _password_from(password_file)
    with connected(url) as client:
        known = client.add_user(name, grants, password)
    places = ", ".join(grants)
    _print_password(f"added user '{name}': {role} in {places}", known if not password else "")


@user.command("grant")
@click.argument("name")
@options(role_option, vhosts_option, url_option)
def grant(name: str, role: str, vhosts: tuple[str, ...], url: str) -> None:
    """Grant a role to a user, replacing any role that they have in that virtual host.

    An open connection is closed only if the change downgrades it to the monitor role.
    """
    places = _vhosts_or_default(role, vhosts)
    with connected(url) as client:
        client.set_user(name, grants=dict.fromkeys(places, role))
        _check_not_overridden(client, name, places, role)
    echo(f"user '{name}' now has the {role} role in {', '.join(places)}")


@user.command("revoke")
@click.argument("name")
@click.option("--vhost", "vhosts", multiple=True, required=True, help="Virtual host, or *.")
@url_option
def revoke(name: str, vhosts: tuple[str, ...], url: str) -> None:
    """Revoke a user's role in a virtual host, and end their sessions there immediately."""
    with connected(url) as client:
        missing = [vhost for vhost in vhosts if vhost not in find_user(client, name).grants]
        if missing:
            raise click.ClickException(f"user '{name}' has no role in {', '.join(missing)}")
        client.set_user(name, grants=dict.fromkeys(vhosts))
        _check_not_overridden(client, name, vhosts, "")
    echo(f"user '{name}' no longer has a role in {', '.join(vhosts)}")


@user.command("password")
@click.argument("name")
@click.option(
    "--keep-old",
    metavar="TIME",
    help="How long the old password stays valid, such as 7d. By default, it expires immediately.",
)
@options(password_option, url_option)
def password(name: str, keep_old: str | None, password_file: str | None, url: str) -> None:
    """Change a user's password, and print the new one if it was generated.

    Existing connections stay open.
    """
    given = _password_from(password_file)
    new = given or generate_password()
    with connected(url) as client:
        client.set_user(name, password=new, keep_old=seconds(keep_old, "--keep-old") or 0.0)
    kept = f"; the old one stays valid for {keep_old}" if keep_old else ""
    _print_password(f"user '{name}' has a new password{kept}", "" if given else new)


def _check_not_overridden(client: Client, name: str, vhosts: tuple[str, ...], role: str) -> None:
    """Raise if a user has more than `role` in these virtual hosts, through a grant for all."""
    if ALL_VHOSTS in vhosts:
        return
    everywhere = find_user(client, name).grants.get(ALL_VHOSTS)
    if everywhere and (not role or ROLES[everywhere] > ROLES[role]):
        raise click.ClickException(
            f"user '{name}' still has the {everywhere} role in {', '.join(vhosts)}, because it "
            "is granted in all virtual hosts: revoke that with --vhost '*'"
        )


def _vhosts_or_default(role: str, vhosts: tuple[str, ...]) -> tuple[str, ...]:
    return vhosts or (ALL_VHOSTS if role == "admin" else "/",)


def _print_password(done: str, generated: str) -> None:
    """Print a command's outcome and the generated password, if there is one.

    The password is the only text on stdout in that case, so that scripts can capture it.
    """
    if not generated:
        echo(done)
        return
    echo(f"{done}. The password is shown only once:", err=True)
    echo(generated)


def _password_from(file: str | None) -> str | None:
    if file is None:
        return None
    if file == "-" and sys.stdin.isatty():
        given = prompt("Password", hide_input=True, confirmation_prompt=True)
    elif file == "-":
        place = "standard input"
        found = password_in(decode_text(Path(place), read_limited(None)), place)
        given = strip_trailing_blanks(found.decode())
    else:
        found = read_password(file, "--password-file")
        given = strip_trailing_blanks(found.decode())
    if len(given) < MIN_LENGTHS["admin_password"]:
        echo(
            f"the password is short and easy to guess: use {MIN_LENGTHS['admin_password']} "
            "characters or more, or let the command generate one",
            err=True,
        )
    return given


add_actions(user)
