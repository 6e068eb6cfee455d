# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy`: a new release of a site, node by node."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.errors import reason
from farmd.base.files.links import real_path
from farmd.base.findings.catalogue.applications import APPLICATION_OPTION_UNFIT
from farmd.base.findings.catalogue.releases import BAD_ARCHIVE, DEPLOY_USAGE
from farmd.base.findings.catalogue.rolling import DEPLOY_SOURCE_MISSING
from farmd.base.findings.catalogue.sync import NOT_A_RELEASE
from farmd.base.terminal import printable
from farmd.config.app.values import APP_FILE
from farmd.control.operations import follower
from farmd.control.operations.deploying import archive
from farmd.control.operations.deploying.deploy import find_target
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import Steps
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import LastNodeOption, WithinOption, YesOption
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.release_plan import show_release_plans
from farmd.interfaces.cli.session import Session, verb
from farmd.interfaces.cli.sync import NoteOption
from farmd.model.operations import DEPLOYMENT
from farmd.model.plans import ChangePlan
from farmd.model.rolling import APP_CHECK_S, CHECK_S, DRAIN_S, ReleaseOrder


@verb()
def deploy(
    session: Session,
    directory: Annotated[
        Path | None, typer.Argument(metavar="DIR", help="The new files, or - for a tar or zip archive on stdin")
    ] = None,
    to: Annotated[
        str | None,
        typer.Option("--to", metavar="PATH", help="What DIR replaces: a shared path, a directory in one, or a stack"),
    ] = None,
    image: Annotated[
        list[str] | None,
        typer.Option("--image", metavar="SERVICE=IMAGE", help="In place of DIR: a new image for a stack; repeatable"),
    ] = None,
    owner: Annotated[
        str, typer.Option("--owner", metavar="USER[:GROUP]", help="Give the files to this user", show_default=False)
    ] = "",
    message: NoteOption = "",
    accept: Annotated[
        list[str] | None,
        typer.Option(
            "--accept",
            metavar="CODE",
            help="overwrite: set unpublished changes aside; empty: deploy an empty DIR; or a risk that a refusal names",
        ),
    ] = None,
    canary: Annotated[
        int | None,
        typer.Option(
            "--canary", metavar="PERCENT", min=1, max=50, help="Try the first node on this part of all clients"
        ),
    ] = None,
    canary_time: Annotated[int, typer.Option("--canary-time", metavar="SECONDS", min=1, help="For this long")] = 60,
    within: WithinOption = DRAIN_S,
    check_timeout: Annotated[
        int | None,
        typer.Option(
            "--check-timeout",
            metavar="SECONDS",
            min=0,
            help=f"How long a node's checks get to pass; by default {CHECK_S}, and {APP_CHECK_S} for an application",
        ),
    ] = None,
    force: LastNodeOption = False,
    vip: Annotated[
        str, typer.Option("--vip", metavar="ADDRESS", help="For the proxy of a first application", show_default=False)
    ] = "",
    yes: YesOption = False,
    url: Annotated[
        str | None,
        typer.Option("--url", metavar="URL", help="Upload the application to this node  [env: FARMCTL_URL]"),
    ] = None,
    token_file: Annotated[
        Path | None,
        typer.Option("--token-file", metavar="FILE", help="Has the token for --url  [default: $FARMCTL_TOKEN]"),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option("--ca-file", metavar="FILE", help="The cluster's ca.pem, for --url  [env: FARMCTL_CA_FILE]"),
    ] = None,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
) -> None:
    """Deploy an application, or publish a directory, node by node. Go back if a check fails.

    A DIR with a farm-app.toml is an application, unless --to is given. farmd makes its user, its units and its place
    behind the proxy on all nodes. See `farmctl help application`. A DIR with a Compose file updates the modules that
    `farmctl module add compose` has made of it. See `farmctl help containers`.

    Each node gives its clients to the others, switches, restarts the services that run from the directory, and gets
    its clients back when its checks pass. After a failure or Ctrl-C all nodes have the old files again. If farmctl is
    killed or its connection drops, the deployment goes on.

    With --attach, --resume or --abort, DIR is the application, stack or shared folder that was deployed.
    """
    is_steering = attach or resume or abort
    has_one_task = bool(image) != (is_steering or directory is not None)
    if not has_one_task:
        raise DEPLOY_USAGE.error()
    remote = None
    if url := url or os.environ.get("FARMCTL_URL"):
        from farmd.interfaces.cli.remote_deploy import remote_client

        local_options = {
            "--to": to and not image,
            "--accept": accept,
            "--dry-run": session.is_dry_run,
            "--force": force,
            "--vip": vip,
        }
        local_options |= {"--within": within != DRAIN_S, "--attach": attach, "--resume": resume, "--abort": abort}
        for option in filter(local_options.get, local_options):
            raise APPLICATION_OPTION_UNFIT.error(option=option, cause="it works only on a node, and not with a URL")
        remote = remote_client(url, token_file, ca_file)
    if is_steering:
        steered(session, DEPLOYMENT, attach, resume, abort, subject=_subject(directory, to))
        return
    from farmd.interfaces.cli import stack

    target = os.path.abspath(to) if to else None
    if is_unpacked := str(directory) == "-":
        if target and not stack.is_for_stack(session, "-", to):  # A mistake shows before the upload.
            find_target(session, "-", target)
        source = _unpack_stdin()
    else:
        source = _real_folder(directory) if directory else ""
    is_application = remote is not None or (target is None and os.path.lexists(Path(source, APP_FILE)))
    is_stack = bool(image) or (not is_application and stack.is_for_stack(session, source, to))
    if check_timeout is None:
        check_timeout = APP_CHECK_S if is_application or is_stack else CHECK_S
    order = ReleaseOrder(
        source=source,
        owner=owner,
        note=message,
        accept=accept,
        within_seconds=within,
        check_timeout_seconds=check_timeout,
        force=force,
        canary_percent=canary or 0,
        canary_seconds=canary_time,
        is_unpacked=is_unpacked,
    )
    if image:
        stack.deploy_images(session, order, to or "", image, remote)
        return
    if is_stack:
        stack.deploy_stack(session, order, to or "", yes=yes)
        return
    if is_application:
        from farmd.interfaces.cli.application import deploy_application

        deploy_application(session, order, vip, yes=yes, remote=remote)
        return
    with ExitStack() as unpacked:
        if is_unpacked:
            unpacked.callback(archive.remove_unpacked, source)
        if vip:
            raise APPLICATION_OPTION_UNFIT.error(option="--vip", cause="it is only for an application")
        order = replace(order, paths=[find_target(session, source, target)])
        if session.is_dry_run:
            show_release_plans(session, _compare(session, order))
        remove_files = unpacked.pop_all().close  # The deployment may outlast farmctl, and removes the files itself.
    session.follow(follower.start(session, "deploy", order, remove_files))


def _compare(session: Session, order: ReleaseOrder) -> Steps[list[ChangePlan]]:
    """Yield the files that `order` would change, and return its plan."""
    wanted = {"source": order.source, "owner": order.owner, "is_exact": order.is_unpacked}
    yield from sync(session, "compare", order.paths or (), **wanted)
    return [follower.plan(session, "deploy", order)]


def _subject(directory: Path | None, to: str | None) -> str:
    """Return the application, stack or shared folder whose deployment the arguments name; "" if they name none."""
    if to:
        return os.path.abspath(to) if "/" in to else to
    if directory is not None and os.path.exists(directory / APP_FILE):
        from farmd.config.app.reader import load_app

        return load_app(directory).name
    return str(directory or "")


def _real_folder(directory: Path) -> str:
    """Return the path of the release's `directory` with symlinks resolved. Raise FarmError if it is no directory."""
    if not os.path.isdir(directory):
        raise DEPLOY_SOURCE_MISSING.error(source=directory)
    try:
        return str(real_path(directory))
    except OSError as error:
        raise NOT_A_RELEASE.error(source=directory, cause=reason(error)) from error


def _unpack_stdin() -> str:
    """Unpack the tar or zip archive on standard input, and return the folder that holds the release."""
    if sys.stdin is None or sys.stdin.isatty():
        raise BAD_ARCHIVE.error(cause="none was piped into farmctl")
    folder, name = archive.unpack(sys.stdin.buffer)
    if name:
        print_note(f"the release is the archive's folder {printable(name)}")
    return str(folder)
