# SPDX-License-Identifier: Apache-2.0
"""`farmctl user`: who may use the cluster from the network, in the console or by the API."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from farmd.interfaces.cli.output import print_note, say, say_json, table
from farmd.interfaces.cli.session import Session, verb
from farmd.model.runtime.callers import AccessRole

UserArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of a person or a program")]
RoleOption = Annotated[
    AccessRole | None,
    typer.Option(
        "--role",
        metavar="monitor|control|admin",
        help="monitor only reads; control also drains, starts, stops and moves; admin may do everything",
    ),
]
StdinOption = Annotated[bool, typer.Option("--password-stdin", help="Read the password from standard input")]
_MOST_BYTES = 4096


@verb(any_node=True)
def list_users(session: Session) -> None:
    """List people and programs with their roles."""
    answer = session.client().users()
    rows = []
    for user in answer.data["users"]:
        rights = f"deploys {user['application']}" if user.get("application") else user["role"]
        kind = "program" if user["program"] else "person"
        rows.append((user["name"], rights, f"{kind}, until {user['expires']}" if user.get("expires") else kind))
    session.print_answer(answer, table(("NAME", "ROLE", "KIND"), rows))
    if not rows:
        print_note("farmctl: there is no account yet. Make one with `farmctl user add NAME`")


@verb(any_node=True)
def add(session: Session, name: UserArgument, role: RoleOption = None, from_stdin: StdinOption = False) -> None:
    """Let a person use the console and the API of all nodes. Asks for a password, or makes one if you type none.

    Without --role, a new account is an admin, and an existing one keeps its role.
    """
    existing_role = _current_role(session, name)
    _set_password(session, name, from_stdin, role=role or existing_role or AccessRole.ADMIN)


@verb(any_node=True)
def password(session: Session, name: UserArgument, from_stdin: StdinOption = False) -> None:
    """Give a person another password. All sessions of that person end."""
    _set_password(session, name, from_stdin)


@verb(any_node=True)
def role(
    session: Session,
    name: UserArgument,
    role: Annotated[AccessRole, typer.Argument(metavar="ROLE", help="monitor, control or admin")],
) -> None:
    """Give a person or a program another role. The new role applies at once."""
    session.print_answer(session.client().set_user(name, role=role), f"{name} is {role} now")


@verb(any_node=True)
def token(
    session: Session,
    name: UserArgument,
    role: RoleOption = None,
    app: Annotated[
        str, typer.Option("--app", metavar="APP", help="It may only deploy this application", show_default=False)
    ] = "",
    expires: Annotated[
        str | None,
        typer.Option("--expires", metavar="DURATION", help="Such as 12h or 30d  [default: never; with --app 90d]"),
    ] = None,
) -> None:
    """Make a token with which a program may use the API. It is shown only now, and replaces an older one.

    Without --role, a new account is a monitor, and an existing one keeps its role or its application.
    """
    settings: dict[str, Any] = {"application": app} if app else {}
    if expires is not None:
        settings["expires_seconds"] = _parse_expiry(expires)
    chosen_role = role if app else role or _current_role(session, name) or AccessRole.MONITOR
    answer = session.client().set_user(name, role=chosen_role, token=True, **settings)
    session.print_answer(answer, f"Authorization: Bearer {answer.data['token']}")
    if answer.data.get("expires") and not session.json:
        rights = f"may deploy {answer.data['application']}" if answer.data["application"] else "works"
        print_note(f"farmctl: the token {rights} until {answer.data['expires']}")


@verb(any_node=True)
def remove(session: Session, name: UserArgument) -> None:
    """Take the access of a person or a program away, on all nodes. Their open sessions end."""
    session.print_answer(session.client().remove_user(name))


def _current_role(session: Session, name: str) -> str:
    return next((user["role"] for user in session.client().users().data["users"] if user["name"] == name), "")


def _parse_expiry(text: str) -> int:
    """Parse the value of `--expires` into seconds. A bare number counts days. Raises a usage error."""
    from farmd.config.durations import parse_seconds

    try:
        return int(parse_seconds(text, "d" if text.isdecimal() else "s"))
    except ValueError as error:
        raise typer.BadParameter(f"it {error}", param_hint="--expires") from error


def _piped_password() -> str:
    """Read a password from standard input. Raise FarmError if it is empty, too long or more than one line."""
    from farmd.base.findings.catalogue.files import NO_PASSWORD
    from farmd.config.text_file import decode

    data = sys.stdin.buffer.read(_MOST_BYTES)
    text = decode(data, Path("standard input")).rstrip("\r\n")
    if not text or "\n" in text or len(data) == _MOST_BYTES:
        raise NO_PASSWORD.error()
    return text


def _set_password(session: Session, name: str, from_stdin: bool, **settings: Any) -> None:
    """Set the password of the account `name`, along with other `settings` such as its role, and print the result.

    At a terminal the password is asked for. Otherwise it is read from standard input, but only with `from_stdin`. If
    none is given, a random one is made and printed.
    """
    from farmd.control.access.secrets import new_password

    typed = ""
    if session.is_dry_run:
        pass  # The plan is the same for each password.
    elif sys.stdin.isatty():
        typed = typer.prompt("Password (empty: farmd makes one)", default="", show_default=False, hide_input=True)
    elif from_stdin:
        typed = _piped_password()
    elif not session.json:  # Without the option, standard input may be the rest of a script.
        print_note("farmctl: farmd makes the password. To give one on standard input, add --password-stdin")
    chosen_password = typed or new_password()
    answer = session.client().set_user(name, password=chosen_password, **settings)
    if session.json:
        say_json(answer.raw if typed else answer.raw | {"data": answer.data | {"password": chosen_password}})
    else:
        say(f"{name} may log in" + ("" if typed else f", with the password {chosen_password}"))
