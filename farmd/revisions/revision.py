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
from farmd.revisions.files import ClusterFiles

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
    """Number 0 is what a server has before anybody applied anything: each has its own, and it is never passed on."""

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
        """For comparing."""
        if self.number == 0:
            return RevisionRank("", False, "")
        text = json.dumps(self.encode(), sort_keys=True)
        return RevisionRank(self.made_at, self.is_undo, hashlib.sha256(text.encode()).hexdigest()[:12])

    def next(self, files: ClusterFiles, made_at: str, made_by: str, why: str, confirm_s: int = 0) -> Revision:
        """The revision that follows this one by a person's command."""
        return Revision(self.number + 1, made_at, made_by, why, files, self.rank.digest, confirm_s)

    def taken_back(self, before: Revision) -> Revision:
        """The undo that follows if this revision is not confirmed. Every server computes the same undo by itself.

        `before` is the revision that this one `follows`.
        """
        why = f"nobody confirmed revision {self.number} within {self.confirm_s} s"
        files = self.files.undone_to(before.files)
        return Revision(self.number + 1, self.made_at, self.made_by, why, files, follows=self.rank.digest, is_undo=True)

    def pack(self) -> str:
        """For the way to another server, secrets included."""
        return base64.b64encode(zlib.compress(json.dumps(self.encode()).encode())).decode()

    @classmethod
    def unpack(cls, text: str) -> Revision:
        """The inverse of `pack`. Raises KeyError, TypeError or ValueError for bad data."""
        opened = zlib.decompressobj()
        try:
            data = opened.decompress(base64.b64decode(text, validate=True), _MOST_BYTES)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        return cls.decode(json.loads(data))

    def encode(self) -> dict[str, Any]:
        """As plain JSON values, secrets included."""
        about = {name: getattr(self, name) for name in _ABOUT}
        return about | {"files": self.files.encode()}

    @classmethod
    def decode(cls, data: Mapping[str, Any]) -> Revision:
        """The inverse of `encode`. Raises KeyError, TypeError or ValueError for bad data."""
        about = {name: kind(data[name]) for name, kind in _ABOUT.items()}
        return cls(files=ClusterFiles.decode(data["files"]), **about)

    def summary(self) -> dict[str, Any]:
        """What people may see of it in a list."""
        return {name: getattr(self, name) for name in _ABOUT}


def confirmation_of(number: int) -> str:
    """`Revision.why` of the revision that confirms revision `number`. The words are a stored format."""
    return f"revision {number} is confirmed"


def later(made_at: str) -> str:
    """One millisecond after `made_at`; "" for ""."""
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
    """`files` as they were before anybody applied a change."""
    return Revision(0, "", "", "before the first change", files)
