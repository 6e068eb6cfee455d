# SPDX-License-Identifier: Apache-2.0
"""Compares what `farmctl status --check` has said with what clients got. Pure."""

from dataclasses import dataclass

WITHIN_S = 60
SLICE_S = 15
"""A client that fails notes that at least once in this time."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One run of `farmctl status --check`."""

    node: str
    began_s: float
    ended_s: float
    passes: bool
    down: tuple[str, ...] = ()
    """The services that it calls down."""
    codes: tuple[str, ...] = ()


def have_failed_for_long(failures_s, at_s):
    """Return whether clients, which failed at the times `failures_s`, did so all through the minute before `at_s`."""
    slices = {int((at_s - failed_s) // SLICE_S) for failed_s in failures_s if 0 <= at_s - failed_s < WITHIN_S}
    return len(slices) == WITHIN_S // SLICE_S


def false_greens(answers, failures_s):
    """Return the answers that pass although clients have been failing for a minute, and fail on."""
    return [
        answer
        for answer in answers
        if answer.passes
        and have_failed_for_long(failures_s, answer.began_s)
        and any(0 <= failed_s - answer.began_s < SLICE_S for failed_s in failures_s)
    ]


def false_reds(answers, failures_s):
    """Return the answers that call a service down although no client has failed in the minute before, or just after."""
    return [
        answer
        for answer in answers
        if answer.down
        and not any(answer.began_s - WITHIN_S <= failed_s <= answer.ended_s + SLICE_S for failed_s in failures_s)
    ]
