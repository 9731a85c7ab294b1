"""Actions that list, show and delete users."""

from typing import Final

from broker.actions.action import Action, DoneView, Plan, ReadAction, Report
from broker.errors import NotFound, PreconditionFailed
from broker.tables import Cell, Columns, fields, format_item_table
from broker.text.formatting import timestamp_text
from broker.wire.access import ALL_VHOSTS, Role, UserView
lazy from broker.actions.rehearsal import read_allowance
lazy from broker.client import Client
lazy from broker.core.metadata.users import only_admin_text

USER: Final = "/users/{name}"


def find_user(client: Client, name: str) -> UserView:
    """Return the user with this name, or raise `NotFound`."""
    for seen in client.users():
        if seen.name == name:
            return seen
    raise NotFound(f"there is no user '{name}'")


def roles_text(seen: UserView) -> str:
    """Format a user's roles by virtual host."""
    return ", ".join(f"{role} in {vhost}" for vhost, role in seen.grants.items()) or "none"


def old_password_expiry(seen: UserView) -> str | None:
    """Format the time at which the user's previous password expires, if there is one."""
    return timestamp_text(seen.old_until_ms) if seen.old_until_ms else None


USERS: Final[Columns] = {
    "NAME": lambda user: user.name,
    "ROLES": roles_text,
    "OLD PASSWORD UNTIL": old_password_expiry,
}


class ListUsers(ReadAction):
    """List the users and their roles."""

    command = "user list"
    path = "/users"
    role = Role.ADMIN
    operation_name = "listUsers"

    def act(self, client: Client) -> list[UserView]:
        return client.users()

    def text(self, answer: list[UserView]) -> str:
        return format_item_table(answer, USERS)


class ShowUser(ReadAction):
    """Show a user's roles and password status."""

    command = "user show"
    path = USER
    role = Role.ADMIN
    operation_name = "getUser"

    name: str

    def act(self, client: Client) -> UserView:
        return find_user(client, self.name)

    def text(self, answer: UserView) -> str:
        known: list[tuple[str, Cell]] = [("user", answer.name), ("passwords", answer.passwords)]
        known.append(("old password until", old_password_expiry(answer)))
        known += [(f"in {vhost}", role) for vhost, role in answer.grants.items()]
        return "\n".join(fields(known))


class DeleteUser(Action):
    """Delete a user and end their sessions."""

    command = "user delete"
    method = "DELETE"
    path = USER
    role = Role.ADMIN
    asks = True
    asks_scripts = False

    name: str

    def plan(self, client: Client) -> Plan:
        roles = roles_text(find_user(client, self.name))
        return Plan(f"delete user '{self.name}' ({roles})", {"user": self.name})

    def rehearse(self, client: Client) -> None:
        admins = [each for each in client.users() if each.grants.get(ALL_VHOSTS) == "admin"]
        is_last = [each.name for each in admins if each.passwords] == [self.name]
        if is_last and read_allowance(client).is_restricted:
            raise PreconditionFailed(only_admin_text(self.name))

    def act(self, client: Client) -> DoneView:
        client.delete_user(self.name)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"deleted user '{self.name}'")


ACTIONS: Final = (
    ListUsers,
    ShowUser,
    DeleteUser,
)
