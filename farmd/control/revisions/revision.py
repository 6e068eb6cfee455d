# SPDX-License-Identifier: Apache-2.0
"""One version of the cluster's files, and which of two is the newer one. Pure."""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from farmd.base.clock import utc_text
from farmd.control.revisions.files import ClusterFiles

_MOST_BYTES = 32 << 20


class RevisionRank(NamedTuple):
    """How a revision ranks among all others. Every server goes to the revision of the highest rank.

    `made_at` works like a ballot: it is later than every time that the locked servers know (`ChangeLock`). So clocks
    may differ, and a change that a majority took outranks an earlier change that only a few servers saw.
    """

    made_at: str
    is_undo: bool
    """An undo ranks directly above the revision that it takes back, and below all later revisions."""
    digest: str


@dataclass(frozen=True, slots=True)
class Revision:
    """One numbered version of the cluster's files. Number 0 is what a node has before anybody applied anything: each
    node has its own, and it is never passed on.
    """

    number: int
    made_at: str
    """UTC, RFC 3339."""
    made_by: str
    """Who gave the command, and on which server."""
    why: str
    files: ClusterFiles
    follows: str = ""
    """The digest of the revision that it was made from."""
    confirm_s: int = 0
    """It takes itself back after this many seconds unless another revision follows; 0: it stays."""
    is_undo: bool = False

    @property
    def rank(self) -> RevisionRank:
        """The revision's rank, by which nodes decide which of two revisions is newer."""
        if self.number == 0:
            return RevisionRank("", False, "")
        text = json.dumps(self.encode(), sort_keys=True)
        return RevisionRank(self.made_at, self.is_undo, hashlib.sha256(text.encode()).hexdigest()[:12])

    def next(self, files: ClusterFiles, made_at: str, made_by: str, why: str, confirm_s: int = 0) -> Revision:
        """Return the revision with `files` that follows this one by an operator's command.

        `made_at` is an RFC 3339 time, `made_by` names the operator, and `why` describes the change. With `confirm_s`,
        the revision is undone unless it is confirmed within that many seconds.
        """
        return Revision(self.number + 1, made_at, made_by, why, files, self.rank.digest, confirm_s)

    def taken_back(self, before: Revision) -> Revision:
        """Return the undo revision that follows if this one is not confirmed. Every node computes the same one.

        `before` is the revision that this one `follows`.
        """
        why = f"nobody confirmed revision {self.number} within {self.confirm_s} s"
        files = self.files.undone_to(before.files)
        return Revision(self.number + 1, self.made_at, self.made_by, why, files, follows=self.rank.digest, is_undo=True)

    def pack(self) -> str:
        """Serialize the revision, secrets included, as compressed base64 for another node. The inverse of `unpack`."""
        return base64.b64encode(zlib.compress(json.dumps(self.encode()).encode())).decode()

    @classmethod
    def unpack(cls, text: str) -> Revision:
        """Build a revision from the text of `pack`. Raises KeyError, TypeError or ValueError for bad data."""
        opened = zlib.decompressobj()
        try:
            data = opened.decompress(base64.b64decode(text, validate=True), _MOST_BYTES)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        return cls.decode(json.loads(data))

    def encode(self) -> dict[str, Any]:
        """Return the revision as plain JSON values, secrets included. The inverse of `decode`."""
        about = {name: getattr(self, name) for name in _ABOUT}
        return about | {"files": self.files.encode()}

    @classmethod
    def decode(cls, data: Mapping[str, Any]) -> Revision:
        """Build a revision from the JSON values of `encode`. Raises KeyError, TypeError or ValueError for bad data."""
        about = {name: kind(data[name]) for name, kind in _ABOUT.items()}
        return cls(files=ClusterFiles.decode(data["files"]), **about)

    def summary(self) -> dict[str, Any]:
        """Return the revision's metadata without its files and secrets, for lists that operators see."""
        return {name: getattr(self, name) for name in _ABOUT}


def confirmation_of(number: int) -> str:
    """Return the `Revision.why` of a revision that confirms revision `number`. The words are a stored format."""
    return f"revision {number} is confirmed"


def later(made_at: str) -> str:
    """Return the RFC 3339 time one millisecond after `made_at`; "" if `made_at` is ""."""
    return utc_text(datetime.fromisoformat(made_at) + timedelta(milliseconds=1)) if made_at else ""


_ABOUT: dict[str, type] = {
    "number": int,
    "made_at": str,
    "made_by": str,
    "why": str,
    "follows": str,
    "confirm_s": int,
    "is_undo": bool,
}


def revision_zero(files: ClusterFiles) -> Revision:
    """Return revision 0, which holds `files` as they were before anybody applied a change."""
    return Revision(0, "", "", "before the first change", files)
