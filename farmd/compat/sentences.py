# SPDX-License-Identifier: Apache-2.0
"""Recognizes the sentences that other releases send or have stored in place of codes.

Only `compat` may depend on such words.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from farmd.base.errors import FarmError, option_to
from farmd.findings.catalogue.network import ENGINE_WARNING
from farmd.findings.finding import Finding


def engine_warning(sentence: str) -> Finding:
    """Wrap an engine's warning `sentence` that has no known code in a finding, split into cause and remedy."""
    cause, _, remedy = sentence.partition(". ")
    return ENGINE_WARNING(cause=cause, remedy=remedy)


def remedy_of(refusal: FarmError) -> str:
    """Return the next step of `refusal` without the hint at `--accept`, which every release appends to it."""
    return refusal.next_step.removesuffix(option_to(refusal.accept))


def has_failed_too_often(trouble: str) -> bool:
    """Return whether a module's stored `trouble` text means that it was stopped after too many failures.

    The state files of release 80bd2e1d have only that text.
    """
    return trouble.startswith("stopped for good")


def is_confirmation(revision: Mapping[str, Any]) -> bool:
    """Return whether the configuration `revision` only confirms the revision before it.

    A stored revision has no field for that, and can gain none: each release must compute the same digest for it.
    """
    return bool(revision["why"] == f"revision {revision['number'] - 1} is confirmed")


def is_undo_note(note: str) -> bool:
    """Return whether the `note` of a shared path's version says that it undoes a rejected version.

    Agents of release 8c51dd8b store and pass on only that note.
    """
    return re.fullmatch(r"undoes \d+: check .+ failed on \S+", note) is not None


def cause_from_peer(failure: str) -> str:
    """Return the `failure` text from a mirror's other node without its prefix "the peer: ".

    The agents of every release send each other that failure as one sentence.
    """
    return failure.removeprefix("the peer: ")
