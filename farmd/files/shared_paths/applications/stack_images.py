# SPDX-License-Identifier: Apache-2.0
"""Gives this node the images of a stack's release, from the other nodes' engines."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.sync import SYNC_FAILED
from farmd.base.phrases import listed
from farmd.config import stacks
from farmd.config.shared_paths import SharedPath
from farmd.files.shared_paths.peer_calls import FetchImage
from farmd.files.shared_paths.version_store.manifest import Manifest
from farmd.files.shared_paths.wire import SyncChannel
from farmd.modules.compose.engine import ContainerEngine, EngineError, split_image_name
from farmd.modules.compose.images import lacking_images, prune_images, pull_image, whole_image
from farmd.modules.compose.node_files import load_stack, parse_stack
from farmd.modules.compose.stack import Stack

if TYPE_CHECKING:
    from farmd.files.shared_paths.node import SharedTree, SyncNode

_LENGTH_BYTES = 4


def stack_text(release: Manifest) -> str:
    """Return the text of the `stack.json` in `release`; "" if it has none. Raises OSError."""
    entry = release.entry(stacks.STACK_FILE)
    return "" if entry is None else b"".join(map(release.packs.get, release.blocks(entry))).decode()


def stack_in(release: Manifest | None) -> Stack | None:
    """Return the stack in `release`; None if there is none. Raises OSError."""
    return parse_stack(text) if release and (text := stack_text(release)) else None


def pin_images(shared: SharedPath, release: Manifest) -> None:
    """Pin the images of a stack's `release` of the path `shared` that this node has. Raises OSError."""
    if shared.engine and (stack := stack_in(release)):
        lacking_images(ContainerEngine(shared.engine), shared.application, stack)


def fetch_images(node: SyncNode, shared: SharedPath, stack: Stack, count: Callable[[int], None]) -> list[str]:
    """Copy the images of `stack` that `node` lacks from other holders of the path `shared`, and return their names.

    `count` gets the bytes received. Raises OSError if no node delivers one.
    """
    engine, name = ContainerEngine(shared.engine), shared.application
    peers = sorted(peer for peer in node.members - {node.me} if node.settings.holds(peer, shared))
    lacking = lacking_images(engine, name, stack)
    for service in lacking:
        pinned, causes = stack.pinned_name(name, service), []
        is_offered = False
        for peer in peers:
            try:
                with node.dial(peer) as channel:
                    if channel.ask(FetchImage(shared.path, pinned.rpartition(":")[2])):
                        is_offered = True
                        engine.load(_receive(channel, count))
            except (OSError, FarmError) as error:
                causes.append(f"from {peer}: {error.cause if isinstance(error, FarmError) else reason(error)}")
            if whole_image(engine, pinned):
                break
            with suppress(EngineError):  # A name without layers would pass for the image.
                engine.ask(f"/images/{pinned}", "DELETE")
        else:
            cause = causes[0] if causes else "it came without layers" if is_offered else "no node that answers has it"
            if is_offered:
                if not (failure := _pull_by_id(engine, name, stack, service)):
                    continue
                cause = f"{cause}. Nor can this node pull it: {failure}"
            raise OSError(errno.ENOENT, f"the image {stack.images[service].name} cannot be copied: {cause}")
    return [stack.images[service].name for service in lacking]


def _pull_by_id(engine: ContainerEngine, name: str, stack: Stack, service: str) -> str:
    """Pin the image of `service` for the stack `name` from its registry, and return the cause of a failure, or "".

    When containerd's store pulls an image, it may skip a layer that it has in another compression, and can then run
    the image but not export it. Its ID is the digest by which the registry knows that very image.
    """
    image = stack.images[service]
    by_digest = f"{split_image_name(image.name)[0]}@{image.id}"
    if not (failure := pull_image(engine, by_digest, stack.services[service].get("platform", ""))):
        engine.tag(by_digest, stack.pinned_name(name, service))
    return failure


def send_image(node: SyncNode, channel: SyncChannel, call: FetchImage) -> None:
    """Answer `call`, and send the image's archive in pieces. An engine that fails midway breaks the connection."""
    shared = next((tree.config for tree in node.trees.values() if tree.path == call.path and tree.config.engine), None)
    if shared is None or not call.image_id.isalnum():
        channel.send(call.reply(False))
        return
    engine, pinned = ContainerEngine(shared.engine), f"{stacks.image_repository(shared.application)}:{call.image_id}"
    try:
        has_image = whole_image(engine, pinned) is not None
    except OSError as error:
        channel.send(SYNC_FAILED.error(path=call.path, me=node.me, cause=reason(error)))
        return
    channel.send(call.reply(has_image))
    if has_image:
        channel.allow_stalls()
        for piece in engine.download(f"/images/{pinned}/get"):
            channel.write(len(piece).to_bytes(_LENGTH_BYTES) + piece)
        channel.write(bytes(_LENGTH_BYTES))


def restore_images(node: SyncNode, tree: SharedTree) -> None:
    """Fetch the images of the live release in `tree` that this node lacks, as after a prune. Raises OSError."""
    name = tree.config.application
    if (stack := load_stack(name)) and (images := fetch_images(node, tree.config, stack, lambda _: None)):
        text = f"this node has got the image {listed(images)} for {name}"
        node.emit("sync.images_copied", text, {"module": name, "images": images})


def prune_old_images(node: SyncNode, tree: SharedTree) -> None:
    """Unpin the images that no kept version of `tree` has. The caller holds the node's lock. Raises OSError."""
    record = node.ledger[tree.path]
    kept = (stack_in(tree.store.manifest(record, version)) for version in record.history)
    prune_images(ContainerEngine(tree.config.engine), tree.config.application, filter(None, kept))


def _receive(channel: SyncChannel, count: Callable[[int], None]) -> Iterator[bytes]:
    """Yield the pieces that `send_image` sends over `channel`. `count` gets their sizes."""
    while length := int.from_bytes(channel.read(_LENGTH_BYTES)):
        yield channel.read(length)
        count(length)
