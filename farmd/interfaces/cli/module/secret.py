# SPDX-License-Identifier: Apache-2.0
"""`farmctl module secret`: the secrets of an application. No value is ever an argument, or printed."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue import secrets as catalogue
from farmd.config import text_file
from farmd.config.env_file import VARIABLE_NAME, parse_env_file
from farmd.control.access.application_secrets import MOST_BYTES
from farmd.control.operations import follower
from farmd.control.operations.deploying.secret_change import SecretOrder
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import CheckTimeoutOption, LastNodeOption, WithinOption
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.model.rolling import CHECK_S, DRAIN_S

_PEERS_S = 20.0
_MOST_INPUT_BYTES = 4 * MOST_BYTES
"""UTF-32 and comments take more room than the values do."""


@verb()
def secret(
    session: Session,
    application: Annotated[str, typer.Argument(metavar="APP", help="The `name` in its farm-app.toml")],
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="The variable, such as SECRET_KEY")] = None,
    env_file: Annotated[
        Path | None,
        typer.Option("--env-file", metavar="FILE", readable=False, help="Set all NAME=VALUE of this file; - for stdin"),
    ] = None,
    unset: Annotated[bool, typer.Option("--unset", help="Remove the secret NAME")] = False,
    within: WithinOption = DRAIN_S,
    check_timeout: CheckTimeoutOption = CHECK_S,
    force: LastNodeOption = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Set an application's secret on all nodes, or list them.

    The value comes from a prompt or from stdin. The application's processes get it as an environment variable, and
    restart node by node. If one fails with it, all get the old value back. This works before the first deployment, too.
    """
    has_order = name is not None or env_file is not None
    if steered(session, "secret", attach, resume, abort, subject=application, has_order=has_order):
        return
    if (name is not None and env_file is not None) or (unset and name is None):
        raise typer.BadParameter("give either NAME, NAME with --unset, or --env-file")
    client = session.patient(_PEERS_S).client()
    listed = client.secrets(application)  # A mistake shows before the prompt.
    changes: dict[str, str | None]
    if env_file is not None:
        changes = dict(read_env_file(env_file, application))
    elif name is not None:
        if not VARIABLE_NAME.fullmatch(name):
            raise catalogue.NOT_A_SECRET_NAME.error()
        changes = {name: None if unset else _read_value(name, application)}
    elif listed.data["names"] or session.json:
        session.print_answer(listed, "\n".join(listed.data["names"]))
        return
    else:
        print_note(f"farmctl: {application} has no secret. Set one with `farmctl module secret {application} NAME`")
        return
    if session.is_dry_run:  # farmd would keep the values for an operation that never comes.
        follower.begin(session, "secret", SecretOrder(application, "", within, check_timeout, force))
    proposed = client.propose_secrets(application, changes).data
    if not proposed["names"]:
        session.done(f"{application} has these values already")
        return
    order = SecretOrder(application, proposed["proposal"], within, check_timeout, force)
    session.follow(follower.start(session, "secret", order))


def read_env_file(path: Path, application: str) -> dict[str, str]:
    """Return the variables of the env file `path`, or of stdin for `-`. Raises FarmError if it has none."""
    if str(path) == "-":
        data, path = _read_stdin(application), Path("standard input")
    else:
        data = text_file.read_bytes(path, "Name another file.")
    try:
        variables = parse_env_file(data, path)
    except ConfigError as error:  # With a line as its place, the error would show that line, and so a secret.
        line = error.problems[0].line
        cause = f"line {line}: {error.cause}" if line else error.cause
        raise ConfigError.of_file(path, cause, error.next_step) from None
    if not variables:
        raise catalogue.ENV_FILE_EMPTY.error(file=path)
    return variables


def _read_value(name: str, application: str) -> str:
    """Return the value of the secret `name`, from a prompt or from stdin. Raises FarmError if it is empty or no text.

    A single line loses its line end, which `echo` and editors add. Several lines, such as a key's, stay as they are.
    """
    try:
        if sys.stdin is not None and sys.stdin.isatty():
            value = getpass.getpass(f"{name} of {application} (one line): ")
        else:
            data = _read_stdin(application)
            value = data.decode(text_file.encoding_of(data)).removeprefix("\ufeff")
    except UnicodeDecodeError:
        raise catalogue.SECRET_NOT_TEXT.error(name=name) from None
    except EOFError:
        value = ""
    if value.endswith("\n") and value.count("\n") == 1:
        value = value.removesuffix("\n").removesuffix("\r")
    if not value:
        raise catalogue.SECRET_EMPTY.error(name=name)
    return value


def _read_stdin(application: str) -> bytes:
    """Return all of stdin. Raises FarmError if that is too much for the secrets of `application`."""
    data = b"" if sys.stdin is None else sys.stdin.buffer.read(_MOST_INPUT_BYTES + 1)
    if len(data) > _MOST_INPUT_BYTES:
        raise catalogue.SECRETS_TOO_LARGE.error(application=application, most_kib=MOST_BYTES >> 10)
    return data
