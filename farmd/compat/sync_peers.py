# SPDX-License-Identifier: Apache-2.0
"""Exchanges versions with a sync agent of release f4aa1ade, which has no packs. Raises OSError and FarmError.

That agent copies trees with the checksum engine. So a whole version is unpacked for it, into a scratch folder.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial

from farmd.base.errors import FarmError
from farmd.base.files.owners import group_id, user_id
from farmd.findings.catalogue.sync import SYNC_UNKNOWN_OWNER
from farmd.sync import copying, trees
from farmd.sync.extracting import TreeExtractor
from farmd.sync.manifest import Manifest, OwnerNames
from farmd.sync.node import SharedTree, SyncNode
from farmd.sync.peer_calls import FetchVersion, NewVersion
from farmd.sync.recording import TreeRecorder
from farmd.sync.sandbox import confined
from farmd.sync.wire import SyncChannel


def unpack(node: SyncNode, tree: SharedTree, version: Manifest | None) -> copying.Owners:
    """Extract `version` of the shared path `tree` into its emptied scratch folder, and return the files' owners.

    The result maps "user" and "group" to the ids by name. For a `version` of None the folder stays empty.
    """
    root = tree.store.scratch
    tree.is_untidy = True
    trees.remove(root.parent, root.name)
    root.mkdir(0o700)
    if version is not None:
        files = TreeExtractor(version, tree.path, node.me, tree.live.patterns)
        files.give_permissions(root, [""])
        confined(partial(files.extract, root, version.listing(version.root)), root)
    names = OwnerNames()
    owner_ids = {
        (file_stat.st_uid, file_stat.st_gid)
        for name in trees.covered(root, None)
        if (file_stat := trees.lstat_or_none(root, name))
    }
    return {
        "user": {user: uid for uid, _ in owner_ids if isinstance(user := names.user(uid), str)},
        "group": {group: gid for _, gid in owner_ids if isinstance(group := names.group(gid), str)},
    }


def send(node: SyncNode, tree: SharedTree, channel: SyncChannel, call: FetchVersion) -> None:
    """Send the files that `unpack` has put into the scratch folder to the old agent that asks with `call`."""
    root = tree.store.scratch
    only = copying.selection(root, call.changes)
    channel.send(call.reply(only))
    run = copying.engine(root, f"{tree.path} on {node.me}", only, tree.live.patterns, call.renumbering)
    with closing(run), channel.for_engine() as plain:
        run.source(plain.fileno(), plain.fileno())


def receive(node: SyncNode, tree: SharedTree, peer: str, offer: NewVersion, old: Manifest | None) -> Manifest:
    """Fetch the version in `offer` from the old sync agent on `peer`, pack it, and return its manifest.

    Only the changes against the version `old` are fetched, or everything if that is None. Works in the scratch folder
    of `tree`, and does not touch the live files. Raises OSError or FarmError.
    """
    root = tree.store.scratch
    renumbering = _renumbered(offer.owners, tree.path, node.me)
    changes = offer.changes if old else None
    unpack(node, tree, old)
    if changes is None or changes:
        with node.dial(peer) as channel:
            only = channel.ask(FetchVersion(tree.path, offer.version, changes, renumbering))
            run = copying.engine(root, f"{tree.path} on {node.me}", only, tree.live.patterns)
            with closing(run), channel.for_engine() as plain:
                try:
                    confined(partial(run.target, plain.fileno(), plain.fileno()), root)
                except FarmError:
                    channel.cut()
                    raise
                copying.refuse_uncopied(run.findings(), tree.path)
    return TreeRecorder(tree.store.packs, root, tree.path, tree.live.patterns).whole()


def _renumbered(owners: copying.Owners, path: str, me: str) -> copying.Renumbering:
    """Return the pairs (peer's id, local id) for the users and groups in `owners` whose numbers differ on this node.

    Raises Refused if this node lacks one of them; the shared `path` and this node's name `me` are for that message.
    """
    pairs: dict[str, list[tuple[int, int]]] = {"user": [], "group": []}
    for kind, kind_pairs in pairs.items():
        for name, theirs in owners[kind].items():
            if (ours := user_id(name) if kind == "user" else group_id(name)) is None:
                raise SYNC_UNKNOWN_OWNER.error(path=path, kind=kind, name=name, me=me)
            kind_pairs += [(theirs, ours)] if theirs != ours else []
    return pairs
