# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy` and `rollback` for a stack: a folder that has a Compose file."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from farmd.base.findings.catalogue.stacks import NO_SUCH_STACK, STACK_USAGE
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.client import Client
from farmd.control.operations import follower
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.compose.deploy import KIND_NAME, StackOrder
from farmd.control.operations.compose.release import stack_modules
from farmd.control.operations.compose.update import modules_from, plan_updates, update_stacks
from farmd.control.operations.deploying import archive
from farmd.interfaces.cli.cluster.firewall import offer_for_module
from farmd.interfaces.cli.release_plan import show_release_plans
from farmd.interfaces.cli.remote_deploy import deploy_remotely
from farmd.interfaces.cli.session import Session
from farmd.model.containers import IMAGES_FILE
from farmd.model.rolling import APP_CHECK_S, ReleaseOrder
from farmd.modules.compose.reading import has_compose_file


def is_for_stack(session: Session, source: str, to: str | None) -> bool:
    """Return whether a deployment of the folder `source` is a stack's. `to` is the value of --to."""
    folder = Path(source).absolute()
    if "/" in (to or "") or not (to or any(folder.glob("*.y*ml"))):
        return False
    modules = stack_modules(module_texts(session))
    if to:
        return to in modules
    return bool(modules if has_compose_file(folder) else modules_from(folder, modules))


def deploy_stack(session: Session, release: ReleaseOrder, module: str, *, yes: bool) -> None:
    """Deploy the Compose folder `release.source` to `module`, or to all of its modules. Raises FarmError."""
    before = module_texts(session)
    try:
        if release.owner:
            raise STACK_USAGE.error(subject="--owner", cause="a stack's files keep their owners", step="Leave it out")
        if session.is_dry_run:
            show_release_plans(session, plan_updates(session, release, module))
        session.follow(update_stacks(session, release, module))
    finally:
        if release.is_unpacked:
            archive.remove_unpacked(release.source)
    for name, text in module_texts(session).items():
        if before.get(name) != text:
            offer_for_module(session, DEFAULT_CONFIG, name, yes=yes)


def deploy_images(
    session: Session, release: ReleaseOrder, module: str, given: Sequence[str], remote: Client | None
) -> None:
    """Give the stack `module` the images in `given`, each as SERVICE=IMAGE. With `remote`, ask that node."""
    images = {}
    for word in given:
        service, _, image = word.partition("=")
        if not (service and image and module):
            cause = f"{printable(word)!r} lacks its service or its module"
            raise STACK_USAGE.error(subject="--image", cause=cause, step="Write --to MODULE --image SERVICE=IMAGE")
        images[service] = image
    if remote is None:
        if module not in stack_modules(module_texts(session)):
            raise NO_SUCH_STACK.error(subject=printable(module))
        session.follow(follower.start(session, KIND_NAME, StackOrder(module, release, images=images)))
        return
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, IMAGES_FILE).write_text(json.dumps(images))
        session.follow(deploy_remotely(remote, module, replace(release, source=folder)))


def roll_back_stack(session: Session, name: str, release: ReleaseOrder) -> None:
    """Take the stack `name` back to `release.version`, with that version's images, and print the progress."""
    release = replace(release, force=True, check_timeout_seconds=APP_CHECK_S)
    session.follow(follower.start(session, KIND_NAME, StackOrder(name, release)))
