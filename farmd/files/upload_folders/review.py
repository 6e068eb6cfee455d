# SPDX-License-Identifier: Apache-2.0
"""Turns the status of an upload folder's agent into findings. Pure, except that advice depends on the distribution."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from farmd.base.files.upload_names import NameFault
from farmd.base.findings.catalogue import upload_folders as findings
from farmd.base.findings.finding import Finding
from farmd.base.packages import install_advice
from farmd.base.phrases import counted, in_bytes, some_of
from farmd.base.terminal import printable_line
from farmd.config.upload_folders import STACK_UPLOADS, UploadFolder
from farmd.files.shared_paths.changes import readable
from farmd.files.upload_folders.records import LEAST_FREE_PERCENT, AgentState, CopyReport, CopyStatus, unit_of

_HALTS = {
    AgentState.NO_PROGRAM: findings.UPLOADS_WITHOUT_SYNCTHING,
    AgentState.MISSING: findings.UPLOADS_MISSING,
    AgentState.UNMOUNTED: findings.UPLOADS_UNMOUNTED,
    AgentState.DATABASE: findings.UPLOADS_HOLD_DATABASE,
    AgentState.FAILED: findings.UPLOADS_HALTED,
}
_FAULTS = {
    NameFault.NOT_UTF8: "no UTF-8",
    NameFault.DECOMPOSED: "decomposed Unicode, as from a Mac",
    NameFault.RESERVED: "reserved for Syncthing",
    NameFault.TOO_LONG: "a path of over 100 levels or 4095 bytes",
}


def is_not_in_use(folder: UploadFolder, own: CopyStatus | None) -> bool:
    """Return whether `folder` is a stack's, and the containers on this node have never had it."""
    return own is not None and own.state is AgentState.MISSING and folder.path.is_relative_to(STACK_UPLOADS)


def behind(folder: UploadFolder, me: str, own: CopyStatus | None) -> Finding:
    """Return the reason why the node `me`, whose agent has the status `own`, gets no clients because of `folder`."""
    cause = f"it lacks {counted(own.lacking, 'change')}" if own and own.lacking else ""
    cause += f" ({_names(own.failures[:1])})" if own and cause and own.failures else ""
    return findings.UPLOADS_BEHIND(module=folder.module, path=folder.path, me=me, cause=cause)


def troubles(
    folder: UploadFolder, me: str, own: CopyStatus, peers: Mapping[str, CopyReport | None]
) -> Iterator[Finding]:
    """Yield all that is wrong with `folder` on the node `me`, by its agent's status `own` and the `peers`' reports."""
    about = {"module": folder.module, "path": folder.path, "me": me}
    unit = unit_of(folder.ident)
    if own.state.is_halted:
        kind = findings.UPLOADS_NOT_IN_USE if is_not_in_use(folder, own) else _HALTS[own.state]
        yield kind(**about, unit=unit, cause=printable_line(own.cause), advice=install_advice("syncthing"))
    if held := own.held:
        places = _names([str(folder.path / place) for place in held.places])
        counts = {"missing": held.count, "files": held.files, "deleted_before": held.deleted_before}
        yield findings.UPLOADS_DELETION_HELD(**about, **counts, cause=places)
    # One per cent earlier than Syncthing, so that there is time to act.
    if own.free_bytes * 100 < own.disk_bytes * (LEAST_FREE_PERCENT + 1):
        free = in_bytes(own.free_bytes)
        yield findings.UPLOADS_DISK_FULL(**about, cause=free, least=LEAST_FREE_PERCENT, kept_in=own.kept_in)
    elif own.failures and own.owner:
        yield findings.UPLOAD_FILES_FAIL(
            **about, cause=_names([_shortened(failure) for failure in own.failures[:2]]), user=own.owner.user
        )
    if own.unsent:
        names = [f"{readable(name)[-200:]} ({_FAULTS[fault]})" for name, fault in own.unsent.items()]
        yield findings.UPLOAD_NAMES_UNSENT(**about, count=own.unsent_count, cause=", ".join(names))
    for node, peer in peers.items() if own.state is AgentState.RUNNING else ():
        index = own.peers.get(peer.device) if peer else None
        if peer and peer.state is AgentState.RUNNING and not (index and index.is_connected):
            yield findings.UPLOADS_PEER_UNREACHABLE(**about, peer=node, port=folder.port, unit=unit)
    if own.unavailable:
        yield findings.UPLOADS_ELSEWHERE(**about, cause=_names(own.unavailable))
    if own.conflicts:
        yield findings.UPLOADS_CONFLICT(**about, cause=_names(own.conflict_names), kept_in=own.kept_in)
    if own.long_open:
        yield findings.UPLOAD_STAYS_OPEN(**about, cause=_names(own.long_open))
    if own.is_unwatched:
        yield findings.UPLOADS_UNWATCHED(**about, unit=unit)


def _names(names: Sequence[str]) -> str:
    """Return some of the `names`, which visitors have chosen, as harmless text."""
    return printable_line(some_of([name[:200] for name in names], 3))


def _shortened(failure: str) -> str:
    """Return the beginning of `failure`, which has the name, and its end, which has the reason."""
    return failure if len(failure) <= 200 else f"{failure[:80]} ... {failure[-115:]}"
