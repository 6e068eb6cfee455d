# SPDX-License-Identifier: Apache-2.0
"""Asks the other nodes for their versions, and fetches those that this node lacks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.sync import SYNC_BUSY, SYNC_FAILED
from farmd.files.shared_paths import peer_calls as calls
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.sandbox import in_thread
from farmd.files.shared_paths.transaction import Transaction
from farmd.files.shared_paths.versions import PeerVersions, Version, is_bypassed, is_conclusive
from farmd.files.shared_paths.wire import SyncChannel

_ANSWER_S = 3.0
_LOCK_S = 1.0


def ask_others(node: SyncNode) -> tuple[dict[str, PeerVersions], dict[str, str]]:
    """Exchange version numbers with the view's other members, and record the newest versions in the node's ledger.

    Return their answers by node, and for each silent node the reason. If enough have answered, `node.sure_ns` is set to
    the time of asking.
    """
    began_ns, members = boot_ns(), node.members
    running = {name: in_thread(partial(_exchange_versions, node, name)) for name in members - {node.me}}
    answers, silent = {}, {}
    for name, future in running.items():
        try:
            answers[name] = future.result()
            node.ledger.record_newest(answers[name].newest)
        except FarmError as error:
            silent[name] = str(error.values.get("cause", error.cause))
    if members and is_conclusive(running, answers):
        node.sure_ns = began_ns
    return answers, silent


def _exchange_versions(node: SyncNode, peer: str) -> PeerVersions:
    """Tell `peer` the newest versions that this node knows, and return the versions that the peer knows and holds."""
    with node.dial(peer) as channel:
        return channel.ask(calls.ExchangeVersions(node.versions().newest), within_s=_ANSWER_S * node.settings.slack)


def catch_up(node: SyncNode, answers: Mapping[str, PeerVersions]) -> None:
    """Fetch and install the newest version of each shared path that `node` lacks, from the first peer with a sound
    copy.

    `answers` are the peers' versions from `ask_others`. A FarmError is not raised, but noted in the `cause` of the
    paths' trees.
    """
    holders: dict[str, list[str]] = {}
    for path, tree in node.trees.items():
        record = node.ledger[path]
        if record.newest > record.version:
            holders[path] = [name for name in sorted(answers) if answers[name].held.get(path) == record.newest]
            if not holders[path]:
                tree.cause = f"no node that answers has it; it came from {record.newest.node}"
            elif not set(holders[path]) <= set(tree.holders):
                tree.cause = ""  # A fetch may take minutes, and the last failure says nothing about a new source.
            tree.holders = tuple(holders[path])
    while sources := {path: names[0] for path, names in holders.items() if names}:
        try:
            _fetch(node, sources)
        except _BadSource as failure:
            for path in failure.paths:
                del holders[path][0]
                if not holders[path]:
                    node.trees[path].cause = failure.cause
            continue
        except FarmError as error:
            for path in () if SYNC_BUSY.matches(error) else sources:
                node.trees[path].cause = error.cause
        return


class _BadSource(Exception):
    """A peer has not delivered these paths. Another one may."""

    def __init__(self, paths: list[str], cause: str) -> None:
        self.paths = paths
        self.cause = cause


@contextmanager
def _asking_for(paths: list[str]) -> Iterator[None]:
    """Turn a FarmError in the block into `_BadSource` for `paths`, unless the peer is merely busy."""
    try:
        yield
    except FarmError as error:
        if SYNC_BUSY.matches(error):
            raise
        raise _BadSource(paths, error.cause) from error


def _fetch(node: SyncNode, sources: Mapping[str, str]) -> None:
    """Fetch and install the newest version of each path from the peer that `sources` maps it to.

    All paths go in one transaction: the settings in one may need the certificate in another.
    """
    with ExitStack() as stack:
        stack.enter_context(node.locked(SyncWork.CATCHING_UP, _LOCK_S))
        channels = {}
        for peer in sorted(set(sources.values())):
            with _asking_for([path for path in sources if sources[path] == peer]):
                channels[peer] = stack.enter_context(node.dial(peer))
                channels[peer].ask(calls.LockNode(SyncWork.SERVING))

        def probe(step: str, **values: object) -> None:
            """Check that all source peers still answer. The transaction calls this at each of its steps."""
            for channel in channels.values():  # It raises if the peer has died, and that ends the copy.
                channel.ask(calls.ExchangeVersions({}))

        transaction = stack.enter_context(Transaction(node, probe))
        before = {path: node.ledger[path].version for path in sources}
        histories = {}
        for path, peer in sources.items():
            with _asking_for([path]):
                histories[path] = _receive(node, transaction, node.trees[path], channels[peer])
        transaction.prepare(may_overwrite=True, keeps_additions=True)
        for channel in channels.values():
            with suppress(FarmError):
                channel.send(calls.UnlockNode().encode())
        channels.clear()
        try:
            transaction.commit()
        finally:
            for path in (path for path in sources if node.ledger[path].version != before[path]):
                _emit_caught_up(node, path, before[path], histories[path])


def _receive(node: SyncNode, transaction: Transaction, tree: SharedTree, channel: SyncChannel) -> list[Version]:
    """Fetch the newest version of `tree` over `channel` into `transaction`, and return the peer's history of it.

    Nothing is fetched unless the peer's version is newer. Raises FarmError if the path's file system is not mounted.
    """
    record = node.ledger[tree.path]
    if record.version and tree.live.loss(record) == "unmounted":
        raise SYNC_FAILED.error(path=tree.path, me=node.me, cause=f"nothing is mounted at {record.mount}")
    node.refresh(tree, scan=tree.live.is_blind)
    record = node.ledger[tree.path]
    answer = channel.ask(calls.GetChanges(tree.path, record.version))
    history = list(answer.history)
    if history and history[-1] > record.version:
        transaction.receive(tree, channel.peer, calls.NewVersion(history[-1], answer.root))
    return history


def _emit_caught_up(node: SyncNode, path: str, before: Version, history: list[Version]) -> None:
    """Emit that this node has caught up on `path`, and also if its version `before` was bypassed in `history`."""
    number = history[-1].number
    node.emit("sync.caught_up", f"this node now has version {number} of {path}", {"path": path, "version": number})
    if before and is_bypassed(before, history):
        text = (
            f"version {before.number} of {path} from {before.node} is replaced by one that was published without it, "
            f"as in a partition. `farmctl history` on {node.me} still has it"
        )
        node.emit("sync.bypassed", text, {"path": path, "version": before.number})
