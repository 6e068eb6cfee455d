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
    """A warning of an engine that has no code here."""
    cause, _, remedy = sentence.partition(". ")
    return ENGINE_WARNING(cause=cause, remedy=remedy)


def remedy_of(refusal: FarmError) -> str:
    """The next step without farmctl's option `--accept`, which every release sends as a part of it."""
    return refusal.next_step.removesuffix(option_to(refusal.accept))


def has_failed_too_often(trouble: str) -> bool:
    """Whether a module's state file of release 80bd2e1d says that it was stopped after too many failures."""
    return trouble.startswith("stopped for good")


def is_confirmation(revision: Mapping[str, Any]) -> bool:
    """Whether the revision with this summary confirms the one before it.

    A stored revision has no field for that, and can gain none: each release must compute the same digest for it.
    """
    return bool(revision["why"] == f"revision {revision['number'] - 1} is confirmed")


def is_undo_note(note: str) -> bool:
    """Whether a version of shared paths undoes a rejected one. Release 8c51dd8b stores and passes on only its note."""
    return re.fullmatch(r"undoes \d+: check .+ failed on \S+", note) is not None


def cause_from_peer(failure: str) -> str:
    """Why a pass or resync has failed on a mirror's other node, without the subject that this node's error repeats.

    The agents of every release send each other that failure as one sentence.
    """
    return failure.removeprefix("the peer: ")
