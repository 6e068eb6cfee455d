# SPDX-License-Identifier: Apache-2.0
"""The commands of `farmctl mirror`, which replicates directories between two nodes."""

from __future__ import annotations

import math
import secrets
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from farmd.base.errors import FarmError, error_from
from farmd.base.findings.catalogue.directories import GUARD_MOUNTS_FAILED
from farmd.base.findings.catalogue.health import (
    MIRROR_DISKS_UNHEALTHY,
    MIRRORS_NOT_IN_SYNC,
    MIRRORS_NOT_READY,
    RESYNC_HALTED,
    RESYNC_LACKS_ROOM,
    VERIFY_FOUND_DIFFERENCES,
)
from farmd.base.findings.catalogue.operations import (
    COMPARISON_FAILED,
    COMPARISON_WITHOUT_AGENT,
    MIRROR_SWITCHOVER_TIMED_OUT,
    RESYNC_GOES_ON,
    RESYNC_WITHOUT_PEER,
    RESYNC_WITHOUT_PRIMARY,
)
from farmd.base.phrases import counted
from farmd.base.places import DEFAULT_STATE_DIR
from farmd.config.mirror.reader import MirrorConfig, as_text, check, load, mirror_names, parse_size
from farmd.control.operations.progress import run, wait, wait_until
from farmd.host.progress import LONGEST_S
from farmd.interfaces.cli.mirror.directories import parse_directories
from farmd.interfaces.cli.mirror.render import (
    comparison_text,
    link_warnings,
    next_steps,
    progress_line,
    step_after_verify,
    warnings_of,
)
from farmd.interfaces.cli.output import warn
from farmd.interfaces.cli.session import Session, verb
from farmd.model.plans import ChangePlan, PlanStep

_MIRRORS = DEFAULT_STATE_DIR / "mirrors"
_POLL_S = 0.2
_START_S = 20.0
_COMMAND_S = 60.0

MirrorArgument = Annotated[str, typer.Argument(metavar="NAME", help="The mirror's name")]
_FORCE_HELP = "Even if programs have files open there, or the disk hangs (the last writes may then be lost)"
ForceOption = Annotated[bool, typer.Option("--force", help=_FORCE_HELP)]
ForceStopOption = Annotated[bool, typer.Option("--force", help=f"{_FORCE_HELP}, or the primary would stop serving")]
ArbiterOption = Annotated[
    str,
    typer.Option(
        "--arbiter",
        help="Who decides which replica counts: operator (a person), witness:HOST:PORT, file:/PATH, "
        "https://HOST/BUCKET, etcd://HOST:2379",
    ),
]
AckOption = Annotated[
    str,
    typer.Option(
        "--ack",
        help="What waits for the other node: strict (write, fsync, rename), barrier (fsync, rename), async (nothing)",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    typer.Option("--exclude", metavar="[NAME:]PATTERN", help="Do not replicate such files: '*.tmp', /PATH; repeatable"),
]


@verb()
def keygen(
    session: Session,
    name: MirrorArgument,
    out: Annotated[Path, typer.Option("--out", help="A folder that does not exist yet")],
) -> None:
    """Make keys for a new mirror: for both nodes, and for a witness.

    Copy OUT/node-1 to node 1 and OUT/node-2 to node 2. Name that folder in `create --keys` there. The key that signed
    the certificates is not kept.
    """
    from farmd.cluster.node_tls.keys import make

    folders = make(out, name)
    text = (
        f"keys are in {out}. Copy {out}/node-1 to node 1 and {out}/node-2 to node 2, for instance as\n"
        f"/etc/farmd/{name}, and name that folder there: farmctl mirror create {name} --keys /etc/farmd/{name} ..."
    )
    session.emit("MirrorKeys", {"folders": [str(folder) for folder in folders]}, text)


@verb()
def create(
    session: Session,
    name: MirrorArgument,
    directory: Annotated[
        list[str],
        typer.Option("--directory", metavar="[NAME=]PATH", help="What to replicate; it must exist; repeatable"),
    ],
    number: Annotated[int, typer.Option("--number", help="This node's number in the mirror: 1 or 2")],
    listen: Annotated[str, typer.Option("--listen", metavar="HOST:PORT", help="This node's address")],
    peer: Annotated[str, typer.Option("--peer", metavar="HOST:PORT", help="The other node's address")],
    identity: Annotated[
        str | None, typer.Option("--id", help="On the second node: the id that `create` printed on the first")
    ] = None,
    keys: Annotated[
        Path | None, typer.Option("--keys", help="The folder that `mirror keygen` made for this node")
    ] = None,
    no_tls: Annotated[
        bool, typer.Option("--no-tls", help="Neither encrypt nor authenticate: only for a private link")
    ] = False,
    arbiter: ArbiterOption = "operator",
    ack: AckOption = "strict",
    exclude: ExcludeOption = None,
    image: Annotated[
        str | None,
        typer.Option("--image", metavar="SIZE", help="Replicate one file that holds an ext4 file system, e.g. 20G"),
    ] = None,
) -> None:
    """Write this node's settings for a new mirror. Nothing starts yet.

    Give both nodes the same --exclude and --image. With --image the first promotion moves the files of the first
    directory into an image; the other node receives it by replication. The primary mounts the image over the directory.

    One mirror can have several directories, on any file systems. Writes keep their order across these directories,
    and the directories fail over together. Each directory has a name, which must be the same on both nodes. Without
    NAME= the name is the last part of the path. The paths may differ between the nodes.
    """
    if (keys is None) != no_tls:
        raise typer.BadParameter("give --keys FOLDER, or --no-tls for a private link")
    config = MirrorConfig(
        name=name,
        mirror=identity or secrets.token_hex(16),
        node=number,
        directories=parse_directories(directory, exclude or [], parse_size(image) if image else 0),
        listen=listen,
        peer=peer,
        arbiter=arbiter,
        ack=ack,
        keys=str(keys.resolve()) if keys else None,
    )
    answer = session.patient(_COMMAND_S).client().create_mirror(as_text(check(config)))
    session.print_answer(answer, f"mirror {name} is created. {next_steps(config, is_first=identity is None)}")


@verb()
def start(session: Session, name: MirrorArgument) -> None:
    """Run this node's part of the mirror from now on.

    It starts again after every reboot. The node becomes standby by itself. It becomes primary only when you run
    `farmctl node promote` here, or `switchover` on the other node, or when the primary's disk fails or hangs while both
    are in sync.
    """
    # farmd waits as long as the start makes progress.
    _send_mirror_command(session.patient(LONGEST_S + 2 * _COMMAND_S), name, "start", {})


@verb()
def cover(
    session: Session,
    state: Annotated[Path, typer.Option("--state", help="Folder of this node's mirrors")] = _MIRRORS,
    at_boot: Annotated[bool, typer.Option("--at-boot", help="No service has started since the node booted")] = False,
) -> None:
    """Hide mirrored directories, so that no write bypasses the mirror.

    farmd's package runs this command at boot, before services start. Without the guard mount, what a service writes
    there would be on this node only. When this node is primary, the mirror is mounted above the guard mount.

    If a directory had no guard mount, its mirror's next resync compares everything. With `--at-boot` that holds only in
    two cases: the mirror or its agent had been stopped before the shutdown, or the agent never ran between two boots.
    """
    from farmd.mirror.datapath.directories import flag_unguarded_replicas, guard_all

    names = mirror_names(state)
    steps = tuple(PlanStep("cover", f"The directories of {name} get their guard mounts") for name in names)
    session.agree(lambda: ChangePlan("Hide the mirrored directories", steps))
    for name in names:
        with suppress(FarmError):  # `guard_all` reports it.
            load(state / name)  # This migrates the settings of release a8d736c1, if farmd has not yet.
    flag_unguarded_replicas(state.resolve(), at_boot=at_boot)
    outcomes = list(guard_all(state.resolve()))
    guarded = [path for path, error in outcomes if error is None]
    session.emit("Covers", {"paths": guarded}, "\n".join(f"{path} is guarded" for path in guarded))
    if failed := [f"{path} is not guarded: {_without_subject(error, path)}" for path, error in outcomes if error]:
        raise GUARD_MOUNTS_FAILED.error(cause="; ".join(failed))


@verb()
def remove(
    session: Session,
    name: MirrorArgument,
    force: Annotated[bool, typer.Option("--force", help="Even if this replica is half-synced")] = False,
) -> None:
    """Forget this node's part of a stopped mirror. Its directories become ordinary ones again, with their files.

    The other node keeps its part, and goes on without this one. Refused if this replica is half-synced: its files may
    be a mixture of old and new ones.
    """
    _send_mirror_command(session, name, "remove", {"force": True} if force else {})


@verb()
def stop(session: Session, name: MirrorArgument, force: ForceStopOption = False) -> None:
    """Stop this node's part of the mirror.

    A primary first flushes all writes to its disk. If the replicas are in sync, the other node flushes them too. A
    primary that waits for the arbiter, or is giving up its role already, stops as in a crash. A standby refuses to
    stop if the primary would be unable to go on without it; --force overrules that.
    """
    _send_mirror_command(session, name, "stop", {"force": force})


def require_ready(mirrors: list[dict[str, Any]]) -> None:
    """Raise FarmError unless all `mirrors`, given as their statuses, are in sync and ready for a failover.

    Trouble with a disk also raises.
    """
    if causes := [f"{mirror['name']}: {mirror['why']}" for mirror in mirrors if not mirror["in_sync"]]:
        raise MIRRORS_NOT_IN_SYNC.error(cause="; ".join(causes))
    for key, kind in (("has_disk_trouble", MIRROR_DISKS_UNHEALTHY), ("has_failover_trouble", MIRRORS_NOT_READY)):
        if affected := [mirror["name"] for mirror in mirrors if mirror.get(key)]:
            raise kind.error(mirrors=affected)


def promote(session: Session, name: str, body: dict[str, Any]) -> None:
    """Make this node primary, so that programs can use its directory."""
    _send_mirror_command(session, name, "promote", body)
    warn(warnings_of(session.patient(_COMMAND_S).client().mirror(name).data))
    _warn_of_dead_mounts()


def _warn_of_dead_mounts() -> None:
    from farmd.mirror.datapath.in_use import users_of_dead_mounts

    if programs := ", ".join(users_of_dead_mounts(within_s=5)):
        step = "Restart those that use this mirror (`systemctl restart`, not `start`): their open files no longer work"
        warn([f"these programs still hold files of a mount that has ended: {programs}. {step}"])


@verb()
def demote(session: Session, name: MirrorArgument, force: ForceOption = False) -> None:
    """Stop being primary. Afterwards neither node is primary, and no program can use the directory."""
    _send_mirror_command(session, name, "demote", {"force": force})


def swap(session: Session, name: str, *, force: bool) -> None:
    """On the primary: make the other node primary instead."""
    client = session.patient(_COMMAND_S).client()
    warn(
        [
            text
            for mirror in client.mirrors().data["mirrors"]
            if mirror["name"] == name
            for text in link_warnings(mirror)
        ]
    )
    _send_mirror_command(session, name, "swap", {"force": force})
    if not wait_until(lambda: bool(client.mirror(name).data.get("peer", {}).get("primary")), _START_S):
        raise MIRROR_SWITCHOVER_TIMED_OUT.error(mirror=name, cause=client.mirror(name).data.get("trouble", ""))


@verb(any_node=True)
def resync(
    session: Session,
    name: MirrorArgument,
    give_up: Annotated[
        bool,
        typer.Option(
            "--give-up", help="On a node that is not primary: lose its own changes, and take the other node's replica"
        ),
    ] = False,
    wait: float = math.inf,
    limit: Annotated[
        float | None,
        typer.Option(
            "--limit", metavar="MB/S", help="Start no resync; only limit how fast resyncs send, until `mirror stop`"
        ),
    ] = None,
) -> None:
    """On the primary: make the other replica equal to this one.

    Everything is compared, and what differs is sent. After a split brain, run it with `--give-up` on the node whose
    changes you give up. Those changes are lost.
    """
    if limit is not None:
        _send_mirror_command(session, name, "resync", {"rate_bytes_s": round(limit * 1e6)})
        return
    _send_mirror_command(session, name, "resync", {"give_up": give_up})
    if give_up or not wait:
        return
    client = session.patient(_COMMAND_S).client()
    time.sleep(2 * _POLL_S)
    data: dict[str, Any] = {}
    peer_lost_at_s, warned = 0.0, ""

    def is_in_sync() -> bool:
        """Return whether the mirror is in sync, and draw the progress. Raise FarmError if the resync cannot finish."""
        nonlocal data, peer_lost_at_s, warned
        if (data := client.mirror(name).data)["in_sync"]:
            return True
        _check_resync(name, data)
        if data["trouble"] != warned and (warned := data["trouble"]):
            _draw_progress(session, None)
            warn([warned])
        peer_lost_at_s = 0.0 if data["peer"]["connected"] else peer_lost_at_s or time.monotonic()
        if peer_lost_at_s and time.monotonic() - peer_lost_at_s > _START_S:
            raise RESYNC_WITHOUT_PEER.error(mirror=name, cause=data["trouble"] or data["why"])
        _draw_progress(session, data)
        return False

    if not _wait_with_progress(session, is_in_sync, wait):
        raise RESYNC_GOES_ON.error(mirror=name, within_s=wait)
    if data["trouble"] not in ("", warned):
        warn([data["trouble"]])
    moved = data["last_resync"] or {}
    session.emit("MirrorResync", moved, f"in sync; {moved.get('bytes_moved', 0) / 1e6:,.1f} MB differed")


def _check_resync(name: str, data: dict[str, Any]) -> None:
    """Raise FarmError if the status `data` of the mirror `name` shows that its resync cannot go on."""
    if data["role"] != "primary":
        raise RESYNC_WITHOUT_PRIMARY.error(mirror=name, why=data["why"])
    if data.get("resync_halted"):
        raise RESYNC_HALTED.error(mirror=name, cause=data["trouble"] or "the resync cannot go on", why=data["why"])
    if data.get("resync_lacks_room"):
        raise RESYNC_LACKS_ROOM.error(mirror=name)


def _wait_with_progress(session: Session, probe: Callable[[], bool], within_s: float) -> bool:
    """Poll `probe`, which draws a progress line, until it is true; then clear the line. Return False on timeout."""
    try:
        return run(wait(probe, within_s, every_s=_POLL_S, ignores=()))
    finally:
        _draw_progress(session, None)


@verb(any_node=True)
def verify(
    session: Session,
    name: MirrorArgument,
    repair: Annotated[bool, typer.Option("--repair", help="Send the other node the files that differ")] = False,
) -> None:
    """On the primary: name the files that differ.

    Programs may go on using the directory. With `--repair` the other node gets this node's version of those files.
    Programs that write must wait during the repair. Exit 3 if a file still differs, or could not be compared.
    """
    result = _run_comparison(session, name, "verify", {"repair": repair})
    errors = result["counters"]["errors"] + result["counters"]["files_changing"]
    if errors or (result["differences"] and not repair):
        words = ("file was repaired", "files were repaired") if repair else ("file differs", "files differ")
        raise VERIFY_FOUND_DIFFERENCES.error(
            mirror=name,
            files=counted(result["differences"], *words),
            not_compared=errors,
            unreadable=result.get("disk_errors", 0),
            remedy=step_after_verify(name, result, repaired=repair),
        )


@verb()
def diff(session: Session, name: MirrorArgument) -> None:
    """Name the files that differ; estimate the time of a resync."""
    _run_comparison(session, name, "diff")


def _run_comparison(session: Session, name: str, what: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
    """Run the comparison `what` (`verify` or `diff`) on the mirror `name`, wait for it, and print and return its
    result.

    `body` has the command's options, such as `repair`. Raises FarmError if the comparison fails or another replaces it.
    """
    client = session.patient(_COMMAND_S).client()
    number = client.order_mirror(name, what, body or {}).data["job"]
    job: dict[str, Any] = {}

    def has_ended() -> bool:
        """Return whether the comparison has ended or was replaced. While it runs, draw its progress."""
        nonlocal job
        data = client.mirror(name).data
        if not (job := data.get("job") or {}):
            raise COMPARISON_WITHOUT_AGENT.error(command=what, mirror=name, why=data["why"])
        if job["number"] != number or job["state"] != "running":
            return True
        _draw_progress(session, data)
        return False

    _wait_with_progress(session, has_ended, math.inf)
    result: dict[str, Any] = job["result"]
    if job["state"] == "failed" or job["number"] != number:
        cause = result.get("error", f"another {what} began")
        if "failure" in result:
            cause = _without_subject(error_from(result["failure"]), what)
        raise COMPARISON_FAILED.error(command=what, mirror=name, cause=cause)
    session.emit(f"Mirror{what.capitalize()}", result, comparison_text(what, result))
    return result


def _without_subject(error: Exception, subject: str) -> str:
    """Return the message of `error`, for a sentence that names `subject` already.

    If `error` is a FarmError about that same subject, the subject is left out.
    """
    if isinstance(error, FarmError) and error.subject == subject:
        return f"{error.cause}. {error.next_step}"
    return str(error)


def _send_mirror_command(session: Session, name: str, what: str, body: dict[str, Any]) -> None:
    session.print_answer(session.patient(_COMMAND_S).client().order_mirror(name, what, body), stream=what == "resync")


def _draw_progress(session: Session, data: dict[str, Any] | None) -> None:
    if not session.json and sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K" + (progress_line(data) if data else ""))
        sys.stderr.flush()
