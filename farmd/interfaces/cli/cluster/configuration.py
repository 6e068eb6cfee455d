# SPDX-License-Identifier: Apache-2.0
"""`farmctl apply`, `cluster export` and `cluster confirm`: the cluster's one configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.cluster_folder import FOLDER_USAGE
from farmd.base.net.codec import from_json
from farmd.base.phrases import listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.terminal import printable
from farmd.control.operations import change
from farmd.interfaces.cli.consent import plan_text
from farmd.interfaces.cli.operation import AbortOption, AttachOption, ResumeOption, steered
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb, with_json_data
from farmd.model.plans import ChangePlan

FileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE|DIR]",
        readable=False,
        help="A farm.toml, or a cluster's folder  [default: this node's own files]",
    ),
]
AloneOption = Annotated[
    bool,
    typer.Option(
        "--alone",
        help="Change it even if most nodes cannot be reached. If they get another change, the later change wins",
    ),
]


@verb(any_node=True)
def apply(
    session: Session,
    file: FileArgument = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only show what would change, and all errors")
    ] = False,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SECONDS",
            min=0,
            help="Undo the change after this time, unless you run `farmctl cluster confirm`. "
            "New keys stay, and so do the nodes' new names and addresses",
        ),
    ] = 0,
    alone: AloneOption = False,
    prune: Annotated[
        bool, typer.Option("--prune", help="DIR: stop and remove the modules that it lacks. Their data stay")
    ] = False,
    accept: Annotated[
        list[str] | None,
        typer.Option("--accept", metavar="CODE", help="Take a risk that --yes does not cover. The plan names its code"),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Agree to the plan. DIR: also open ports in the firewalls")
    ] = False,
    restore: Annotated[
        bool, typer.Option("--restore", help="DIR: each new database begins with its newest backup")
    ] = False,
    attach: AttachOption = False,
    resume: ResumeOption = False,
    abort: AbortOption = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Bring this node's farm.toml and modules to all nodes, or those of a folder.

    First every node that can be reached checks the files. If the files have an error, nothing changes. No connection
    is reset, unless --dry-run says so. A node that is off gets the files before it serves again.

    With a folder, a new mirror begins with the data on the first of its `nodes`, and this node publishes the shared
    paths that have no version yet. See `farmctl help cluster-folder`.
    """
    if steered(session, "apply", attach, resume, abort, has_order=file is not None or dry_run):
        return
    is_folder = file is not None and file.is_dir()
    if session.node if is_folder else prune or restore:
        raise FOLDER_USAGE.error()
    if file is not None and is_folder:
        from farmd.control.operations.apply.apply_folder import ANSWER_S
        from farmd.control.operations.apply.folder_review import FolderRequest
        from farmd.interfaces.cli.consent import plan_text
        from farmd.interfaces.cli.module.install import terminal_operator
        from farmd.interfaces.cli.output import say

        cluster, operator = session.patient(ANSWER_S), terminal_operator(session, yes)
        request = FolderRequest(cluster, operator, file, dry_run, prune, tuple(accept or ()), confirm, alone, restore)
        if (plan := session.follow(request.run(config))) and plan.steps and not session.json:
            say(plan_text(plan))
    elif dry_run:
        _show_difference(session, file, confirm, alone=alone)
    else:
        session.follow(change.apply(session, farm_toml=_read_farm_toml(file), confirm_s=confirm, alone=alone))


def _show_difference(session: Session, file: Path | None, confirm_s: int, *, alone: bool) -> None:
    client, farm_toml = change.patient_client(session), _read_farm_toml(file)
    answer = client.compare_configuration(farm_toml=farm_toml)
    others = [
        f"{name} has loaded other files, which `farmctl apply` here replaces. "
        f"See `farmctl --node {name} apply --dry-run`"
        for name in answer.data.get("differing", ())
    ]
    notes = [answer.data.get("node_edit"), *others]
    try:
        plan = client.plan("configure", farm_toml=farm_toml, confirm_s=confirm_s, alone=alone).data
    except FarmError:
        if answer.data["difference"]:  # The edit cannot be applied now, but its author wants to see it.
            print_note(printable(answer.data["difference"]))
            raise
    else:
        answer = with_json_data(answer, plan=plan)
        if plan["steps"]:
            notes.insert(0, plan_text(from_json(ChangePlan, plan)))
    session.print_answer(answer, "\n\n".join(filter(None, notes)) or "nothing would change")


@verb()
def export(
    session: Session,
    folder: Annotated[Path, typer.Argument(metavar="DIR", readable=False)],
    force: Annotated[
        bool, typer.Option("--force", help="Replace the farm.toml and the modules in DIR, and set those aside")
    ] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Write the cluster's settings and modules into a folder, for git and `farmctl apply DIR`.

    It leaves out keys, accounts, webhooks, the tiebreaker, and the nodes' numbers and addresses. Modules are copied as
    they are, so only you can read the files. Look for passwords in them before you share them.
    """
    from farmd.control.operations.apply import cluster_folder

    now = cluster_folder.InForce.read(session, config)
    kept = cluster_folder.export(now, folder, replaces=force)
    names = listed(["farm.toml", *(f"modules/{module.name}" for module in now.config.modules)])
    session.done(f"{folder} has {names}{f'. What they have replaced is kept in {kept}' if kept else ''}")


@verb(any_node=True)
def confirm(session: Session, alone: AloneOption = False) -> None:
    """Keep what `farmctl apply --confirm` has changed.

    Fails if the time is over, and farmd has taken the change back.
    """
    session.follow(change.apply(session, confirm=True, alone=alone))


def _read_farm_toml(file: Path | None) -> str | None:
    """Read and validate the farm.toml at `file`, and return its text; None if `file` is None.

    farmctl validates the text before farmd does, so that an error names `file`.
    """
    if file is None:
        return None
    from farmd.config.farm import reader
    from farmd.config.toml_text import read_text

    text = read_text(file, "Name another one.")
    reader.parse(text, file)
    return text
