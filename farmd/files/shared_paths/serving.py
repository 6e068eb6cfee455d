# SPDX-License-Identifier: Apache-2.0
"""Answers the other nodes' agents. One connection is one thread."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.sync import NOT_SHARED, SYNC_BUSY, SYNC_FAILED
from farmd.base.net.codec import from_json, to_json
from farmd.base.net.rpc_format import Message
from farmd.files.shared_paths import peer_calls as calls
from farmd.files.shared_paths import wire
from farmd.files.shared_paths.applications.stack_images import send_image
from farmd.files.shared_paths.building import ApplicationFolder
from farmd.files.shared_paths.coordinator import LOCK_S
from farmd.files.shared_paths.node import SharedTree, SyncNode, SyncWork
from farmd.files.shared_paths.transaction import Transaction
from farmd.files.shared_paths.versions import PeerVersions, Version

_MOST_CALLS = 128
_FIRST_S = 10.0
_SERVE_S = 1.0
"""A node that catches up holds its own lock while it waits for ours. So it must give up soon, and ask again."""


def serve(node: SyncNode, listener: socket.socket, on_news: Callable[[], None]) -> None:
    """Serve other nodes' agents on `listener`, each in a thread, until the socket is shut down.

    `on_news` is called after each call that may have changed something.
    """
    names, room = {address: name for name, address in node.settings.addresses.items()}, threading.Semaphore(_MOST_CALLS)

    def answer(raw: socket.socket, peer: str) -> None:
        """Serve the accepted connection `raw` of the node `peer`, and then free its slot."""
        settings = node.settings
        try:
            with (
                suppress(FarmError, OSError),
                wire.accepted(raw, peer, settings.port, node.keys, settings.slack) as channel,
            ):
                _PeerCall(node, channel, on_news).run()
        finally:
            room.release()

    while True:
        raw, (address, *_) = listener.accept()
        if address in names and room.acquire(blocking=False):
            threading.Thread(target=answer, args=(raw, names[address]), daemon=True).start()
        else:
            raw.close()


class _PeerCall:
    """Serves one connection of another node's sync agent, and holds its lock and transaction."""

    def __init__(self, node: SyncNode, channel: wire.SyncChannel, on_news: Callable[[], None]) -> None:
        self._node, self._channel, self._on_news = node, channel, on_news
        self._held = ExitStack()
        self._transaction: Transaction | None = None
        self._versions: dict[str, Version] = {}
        self._called_ns = boot_ns()

    def run(self) -> None:
        """Answer the peer's requests until it ends the connection, then release the lock and undo what is open."""
        request = self._channel.receive(_FIRST_S)
        try:
            with self._held:
                while request["ask"] != calls.UnlockNode.NAME:
                    if request["ask"] == calls.FetchBlobs.NAME:
                        self._send_blobs(from_json(calls.FetchBlobs, request))
                    elif request["ask"] == calls.FetchImage.NAME:
                        send_image(self._node, self._channel, from_json(calls.FetchImage, request))
                    else:
                        self._channel.send(self._answer(request))
                    request = self._channel.receive()
        finally:
            if self._transaction is not None:  # The leader may have died after others have switched.
                self._on_news()

    def _answer(self, request: Message) -> Message | FarmError:
        try:
            match call := calls.SyncPeerCall[Any].decode(request):
                case calls.ExchangeVersions():
                    return call.reply(self._exchange_versions(call))
                case calls.RunChecks():
                    return call.reply(self._node.run_checks(call.within_s))
                case calls.AwaitBuild():
                    folder = ApplicationFolder(self._node, self._tree(call.path))
                    return call.reply(folder.await_build(call.root, self._report, is_fresh=call.is_fresh))
                case calls.LockNode():
                    return call.reply(self._lock(call.work))
                case calls.GetChanges() if self._transaction is not None:
                    return call.reply(self._offer(self._tree(call.path)))
                case calls.PrepareVersions() if self._transaction is not None:
                    self._prepare(self._transaction, call)
                case calls.SwitchTentatively() if self._transaction is not None:
                    self._transaction.switch_tentatively(call.migrates)
                case calls.AbortVersions() if self._transaction is not None:
                    self._transaction.abort(call.cause, has_migrated=call.has_migrated)
                case calls.RevertSwitch() if self._transaction is not None:
                    self._transaction.revert()
                case calls.CommitVersions() if self._transaction is not None:
                    self._commit(self._transaction)
                case _:
                    raise KeyError(request["ask"])
            return {}
        except FarmError as error:
            return error
        except (KeyError, TypeError, ValueError) as error:
            return SYNC_FAILED.error(path="sync", me=self._node.me, cause=f"it does not understand {error}")

    def _tree(self, path: str) -> SharedTree:
        """Return this node's shared tree for `path`. Raises NotFound."""
        if (tree := self._node.trees.get(path)) is None:
            raise NOT_SHARED.error(path=path, known=list(self._node.trees))
        return tree

    def _exchange_versions(self, call: calls.ExchangeVersions) -> PeerVersions:
        """Record the newest versions that the peer reports, and return this node's versions."""
        before = self._node.ledger.records
        self._node.ledger.record_newest(call.newest)
        if self._node.ledger.records is not before:
            self._on_news()
        return self._node.versions()

    def _lock(self, work: SyncWork) -> calls.LockAnswer:
        """Take this node's lock for the peer's `work`, open a transaction, and return this node's versions and
        readiness.

        A node whose files are lost is not ready. One that is catching up answers a publication as not ready, without
        taking the lock. Raises Refused if the lock stays busy.
        """
        node = self._node
        is_leader = work is SyncWork.PUBLISHING
        for left in reversed(range(round(LOCK_S / _SERVE_S) if is_leader else 1)):
            if is_leader and node.work is SyncWork.CATCHING_UP:
                return calls.LockAnswer(node.versions(), is_ready=False)
            try:
                self._held.enter_context(node.locked(work, _SERVE_S))
                break
            except FarmError as error:
                if not (left and SYNC_BUSY.matches(error)):
                    raise
        self._transaction = self._held.enter_context(Transaction(node, self._report))
        # An application that has deleted its own files must not keep this node out of other deployments.
        needed = [tree for tree in node.trees.values() if not tree.config.application]
        is_ready = not any(node.state_of(tree) in ("unmounted", "empty") for tree in needed)
        return calls.LockAnswer(node.versions(), is_ready, has_builds=True)

    def _report(self, step: str, **values: Any) -> None:
        self._channel.send(to_json(wire.PeerStep(step, values)))

    def _offer(self, tree: SharedTree) -> calls.ChangesSince:
        """Return the history of `tree` and the root of its current version, for a peer that catches up."""
        node = self._node
        node.tidy(tree)
        history = node.ledger[tree.path].history
        current = node.current(tree)
        return calls.ChangesSince(history, current.text() if current else "")

    def _prepare(self, transaction: Transaction, call: calls.PrepareVersions) -> None:
        """Fetch the versions that the peer offers in `call` into `transaction`, and stage and validate them."""
        node = self._node
        transaction.roll = call.roll
        if call.newest is not None:
            node.ledger.record_newest(call.newest)
            node.sure_ns = max(node.sure_ns, self._called_ns)
        for path, new in call.offers.items():
            node.pending = self._versions[path] = new.version
            if (tree := node.trees.get(path)) is not None:
                node.refresh(tree, scan=tree.live.is_blind)
                transaction.receive(tree, self._channel.peer, new)
        transaction.prepare(
            may_overwrite=call.may_overwrite, keeps_additions=not call.may_overwrite, only_builds=call.only_builds
        )

    def _commit(self, transaction: Transaction) -> None:
        """Commit `transaction`, and record the offered versions as known even if that fails."""
        try:
            transaction.commit()
        finally:
            self._node.ledger.record_newest(self._versions)

    def _send_blobs(self, call: calls.FetchBlobs) -> None:
        """Send the blobs that `call` asks for: first their lengths, then their bytes.

        The caller, or the publication that it takes part in, holds this node's lock, so the store stands still.
        """
        try:
            with self._node.failing(call.path):
                lengths, pieces = self._tree(call.path).store.packs.read_many(call.digests)
        except FarmError as error:
            self._channel.send(error)
            return
        self._channel.allow_stalls()
        self._channel.send(call.reply(lengths))
        for piece in pieces:
            self._channel.write(piece)
