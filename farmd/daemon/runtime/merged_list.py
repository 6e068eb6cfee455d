# SPDX-License-Identifier: Apache-2.0
"""A list that every node keeps and merges without a quorum, such as the accounts. It is in no revision."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.net.codec import to_json
from farmd.daemon.runtime.peers import ANSWER_S, ClusterNodes
from farmd.model.cluster.nodes import NodeId

T = TypeVar("T")
COMPARE_S = 30.0
"""How often a node asks another one for changes that it missed."""


@dataclass(frozen=True, slots=True, repr=False)
class ListBody:
    """Another node's serialized list, or a part of it."""

    MOST_BYTES = 1 << 20
    """It is large because removed entries stay in a list, so that all nodes learn of removals."""
    text: str


@dataclass(frozen=True, slots=True)
class ListFormat(Generic[T]):
    """The pure functions that read, write and merge one kind of list."""

    parse: Callable[[str], Mapping[str, T]]
    """The inverse of `render`. It raises BadRequest."""
    render: Callable[[Mapping[str, T]], str]
    merged: Callable[[Mapping[str, T], Mapping[str, T]], Mapping[str, T]]
    """Its result must not depend on the order of merges."""


class MergedList(Generic[T]):
    """This node's copy of a list. A change is on the disk before it takes effect, or a peer learns of it."""

    def __init__(
        self,
        file: Path,
        route: str,
        form: ListFormat[T],
        nodes: ClusterNodes,
        on_change: Callable[[Mapping[str, T]], None],
    ) -> None:
        """Begin with an empty list, which is stored in `file`. `on_change` gets the entries after each change.

        On all nodes, a GET of `route` must answer with `as_answer`, and a POST must call `take`.
        """
        self._file, self._route, self._form, self._nodes, self._on_change = file, route, form, nodes, on_change
        self._saving = asyncio.Lock()
        self.entries: Mapping[str, T] = {}
        self.is_stored = False
        """Whether the file has been read or written."""

    def load(self) -> None:
        """Read the list from its file, if that exists. Raises OSError, ValueError or BadRequest if it is unreadable."""
        try:
            text = self._file.read_text()
        except FileNotFoundError:
            return
        self._set(self._form.parse(text))

    def as_answer(self) -> dict[str, Any]:
        """Return the serialized list as the API's data, for another node to merge."""
        return {"text": self._form.render(self.entries)}

    async def take(self, body: ListBody) -> None:
        """Merge the entries that another node has sent. Raises FarmError."""
        await self.merge(self._form.parse(body.text))

    async def fetch(self, node: str, within_s: float = ANSWER_S) -> None:
        """Fetch the list of `node`, and merge it in. Raises FarmError."""
        answer = await self._nodes.call(node, "GET", self._route, within_s=within_s)
        await self.take(ListBody(answer.data["text"]))

    async def publish(
        self, changed: Mapping[str, T], within_s: float = ANSWER_S, only: Collection[NodeId] | None = None
    ) -> None:
        """Merge the `changed` entries in, and send them to all nodes, or `only` to some. Others fetch them later."""
        await self.merge(changed)
        await self._nodes.call_all(
            "POST", self._route, to_json(ListBody(self._form.render(changed))), within_s=within_s, only=only
        )

    async def merge(self, other: Mapping[str, T]) -> None:
        """Merge the entries `other` in, and store the result. Raises FarmError if the disk refuses."""
        async with self._saving:
            merged = self._form.merged(self.entries, other)
            if merged != self.entries or not self.is_stored:
                with writing(self._file, "Make room there"):
                    await asyncio.to_thread(replace_file, self._file, self._form.render(merged).encode())
                self._set(merged)

    def _set(self, entries: Mapping[str, T]) -> None:
        self.entries, self.is_stored = entries, True
        self._on_change(entries)
