# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy` and `rollback` for an application: a folder that has a `farm-app.toml`."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.files.checkout import commit_note
from farmd.base.findings.catalogue.applications import APPLICATION_OPTION_UNFIT, BAD_APPLICATION_VIP
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.config.app.reader import parse_app, read_app_text
from farmd.config.app.values import APP_FILE
from farmd.config.upload_folders import application_uploads
from farmd.control.operations import follower
from farmd.control.operations.apps.data import data_left_out_text
from farmd.control.operations.apps.deploy import AppOrder, for_application
from farmd.control.operations.apps.plan import plan_release, show_plan
from farmd.control.operations.apps.provisions import AppNeeds, plan_provisions
from farmd.control.operations.apps.rehearsal import examine, runs_data_of
from farmd.control.operations.apps.working_copy import copy_release
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import archive
from farmd.control.operations.deploying.sync import left_out_text
from farmd.control.operations.planning import is_busy, member_status
from farmd.control.operations.progress import Steps
from farmd.interfaces.cli.cluster.firewall import offer_for_mirror, offer_for_module
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.release_plan import show_release_plans
from farmd.interfaces.cli.remote_deploy import deploy_remotely
from farmd.interfaces.cli.session import Session
from farmd.model.plans import ChangePlan
from farmd.model.rolling import APP_CHECK_S, ReleaseOrder
from farmd.modules.apps.places import with_journals
from farmd.modules.apps.review import brought_data
from farmd.modules.apps.translation import module_values

_KIND = "application"


def deploy_application(
    session: Session, release: ReleaseOrder, vip: str, *, yes: bool, remote: Client | None = None
) -> None:
    """Deploy the application in the folder `release.source`, and print the progress. Raises FarmError.

    A folder that `release.is_unpacked` is deleted in any case. `vip` is for a new proxy. With `yes`, ports are
    opened in the firewalls without asking. With `remote`, the release is uploaded to that node.
    """
    folder = Path(release.source)
    with ExitStack() as cleanup:
        if release.is_unpacked:
            cleanup.callback(archive.remove_unpacked, release.source)
        _refuse_bad_options(release, vip)
        text = read_app_text(folder)
        path = Path(APP_FILE) if release.is_unpacked else folder / APP_FILE
        app = parse_app(text, path)
        if not release.is_unpacked:
            data = brought_data(app, folder)
            if data and (remote or app.name in session.client().configuration().data["modules"]):
                print_note(data_left_out_text(data))
                data = []
            unsent = (*app.uploads, *with_journals(app.mirrored))
            copied = copy_release(folder, is_built_on_nodes=bool(app.prepare), uploads=unsent, data=data)
            cleanup.callback(archive.remove_unpacked, str(copied.folder))
            if copied.left_out:
                print_note(left_out_text(copied.left_out, is_whole=session.is_dry_run))
            note = release.note or commit_note(folder)
            release = replace(release, source=str(copied.folder), note=note, is_unpacked=True)
        if remote is not None:
            session.follow(deploy_remotely(remote, app.name, release))
            return
        order = AppOrder(app.name, release, vip, needs=AppNeeds.of(app, release.source))
        if session.is_dry_run:
            show_release_plans(session, _review(session, order, text, path))
        before = session.client().configuration().data["modules"]
        if app.databases or app.data:
            for new in plan_provisions(session, app.name, order.needs).new_mirrors:
                offer_for_mirror(session, [new.primary, new.standby], new.mirror_port, yes=yes)
        cleanup.pop_all()  # The deployment may outlast farmctl, and removes the files itself.
    try:
        session.follow(follower.start(session, _KIND, order, partial(archive.remove_unpacked, release.source)))
    except FarmError:
        with suppress(FarmError):  # A new database stays, and its closed port may be the cause.
            _offer_ports(session, before, yes=yes)
        raise
    for name in set(app.uploads).difference(module_values(before.get(app.name, "")).get("uploads", ())):
        if any(path.is_file() and not path.name.startswith(".") for path in (folder / name).rglob("*")):
            copy = shlex.join(["cp", "-a", f"{folder / name}/.", str(application_uploads(app.name) / name)])
            print_note(printable(f"no deployment brings the files in {name}. To give them to all nodes: {copy}"))
    _offer_ports(session, before, yes=yes)


def _offer_ports(session: Session, before: Mapping[str, str], *, yes: bool) -> None:
    """Offer to open the ports of the modules that differ from those `before`."""
    for module, module_text in session.client().configuration().data["modules"].items():
        if before.get(module) != module_text:
            offer_for_module(session, DEFAULT_CONFIG, module, yes=yes)


def _review(session: Session, order: AppOrder, text: str, path: Path) -> Steps[list[ChangePlan]]:
    """Yield what `order` would change, whose `farm-app.toml` at `path` has `text`, and return its plan."""
    provisions = plan_provisions(session, order.name, order.needs)
    plan = plan_release(session, text, path, order.vip, provisions.databases, provisions.pair)
    yield from show_plan(session, plan, order.release.source, lacks_packages=any(provisions.lacking.values()))
    if plan.has_release and plan.app.migrate and runs_data_of(plan.app):
        if provisions.addition or is_busy(member_status(session)):
            print_note("the migration is not rehearsed now: the release needs more than the cluster has, or it is busy")
        else:
            yield from examine(Clients(session.socket), plan.app, for_application(order, plan.app), plan.modules)
    return [follower.plan(session, _KIND, order)]


def roll_back_application(session: Session, name: str, release: ReleaseOrder) -> None:
    """Take the application `name` back to `release.version`, with that version's commands, and print the progress."""
    release = replace(release, force=True, check_timeout_seconds=APP_CHECK_S)
    session.follow(follower.start(session, _KIND, AppOrder(name, release)))


def _refuse_bad_options(release: ReleaseOrder, vip: str) -> None:
    """Raise BadRequest if `release` has an owner, or `vip` is given and no address."""
    if release.owner:
        raise APPLICATION_OPTION_UNFIT.error(option="--owner", cause="an application has a user of its own")
    try:
        ip_address(vip or "::")
    except ValueError:
        raise BAD_APPLICATION_VIP.error(option="--vip", cause=f"{printable(vip)!r} is not an IP address") from None
