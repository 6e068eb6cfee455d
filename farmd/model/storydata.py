# SPDX-License-Identifier: Apache-2.0
"""The shapes of stories in what the local API answers, as `farmd.model.answers` has the others."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import NotRequired, TypedDict

WHOLE_CLUSTER = "the cluster"
"""What the story of a change of the verdict is about."""


class StoryCell(TypedDict):
    """A node's state from one row of a story on: a tile of the console, a word, and for how many rows it lasts."""

    state: str
    word: str
    rows: int


class StoryRow(TypedDict):
    """What happened, who saw it, and how many milliseconds after the story's beginning."""

    at_ms: int
    lasts_ms: int
    who: str
    what: str
    cells: list[StoryCell | None]


class BudgetPart(TypedDict):
    """A part of the time that clients waited."""

    ms: int
    what: str


class VerdictNews(StrEnum):
    """The kinds of stories about the cluster's verdict."""

    FAULT = "verdict.fault"
    SYMPTOM = "verdict.symptom"
    """Services fail their clients, and the verdict knows no cause."""
    OVER = "verdict.over"


class StoryFacts(TypedDict):
    """What links a story to its cause. For farmd itself: read `echo_of`."""

    kind: str
    """The type of the event with which it began, or a `VerdictNews`."""
    clocks: dict[str, int]
    """By node, the milliseconds by which its clock was ahead of the author's."""
    lasted_ms: int | None
    """Until its module was served again, or its node was back. None if that is not known."""
    noticed_ms: int
    """How long clients had failed at `at`. Negative if they failed only later, as in a switchover."""
    was_away: bool
    """Its author was out of the cluster, or had only just returned."""
    backends: list[str]
    """The services on one node, such as databases, that it has left unserved."""
    needs: list[str]
    """The modules for which its module waited."""
    former_owners: list[str]
    subjects: list[str]
    """Of a change of the verdict: the services and lost nodes that it is about."""


class StoryEcho(TypedDict):
    """Something that followed from a story, and how many milliseconds after that story's beginning."""

    id: str
    at_ms: int
    text: str


class StoryData(TypedDict):
    """kind Story: why something failed over."""

    id: str
    at: str
    about: str
    """A module, the nodes that were lost, or `the cluster`."""
    nodes: list[str]
    """Where it happened."""
    text: str
    cause: str
    is_over: bool
    ordered: bool
    """A person wanted it."""
    needs_help: bool
    """It did not end well by itself."""
    waited_ms: int | None
    """How long clients had no answer, as far as that is known."""
    budget: list[BudgetPart]
    columns: list[str]
    rows: list[StoryRow]
    silent: list[str]
    """Nodes that could not report yet what they did."""
    codes: NotRequired[list[str]]
    """The codes of the findings that its events report. `farmctl help CODE` explains one."""
    sentences: NotRequired[list[str]]
    """`text`, sentence by sentence, without the full stops."""
    lasting: NotRequired[int]
    """How many of the first sentences stay true. The others are `present`."""
    present: NotRequired[str]
    """The end of `text` that was true only when the story was written, such as that a service is not healthy yet."""
    departed: NotRequired[str]
    """The node whose planned departure is the cause; "" if there is another cause."""
    was_rebooted: NotRequired[bool]
    """That node has started again since."""
    down: NotRequired[list[str]]
    """The services that were down when it was written."""
    verdict: NotRequired[str]
    """The cluster's verdict at that time, in words; "" if it is not known."""
    faults: NotRequired[list[str]]
    """All that was wrong at that time, each with its remedy. The story itself may be about one of them, or none."""
    echo_of: NotRequired[str]
    """The id of the story from which this one follows, such as that of a lost node."""
    echoes: NotRequired[list[StoryEcho]]
    """The stories that follow from this one. Missing in a list of stories, and if there are none."""
    facts: NotRequired[StoryFacts]


class StoryList(TypedDict):
    """kind StoryList, newest last, without their rows."""

    stories: list[StoryData]


def text_of(sentences: Sequence[str]) -> str:
    """Join `sentences` into one text, adding a full stop to each."""
    return " ".join(f"{sentence}." for sentence in sentences)


def with_sentences(story: StoryData, lasting: Sequence[str], present: Sequence[str] = ()) -> StoryData:
    """Return a copy of `story` whose text is the sentences `lasting`, followed by the sentences `present`.

    The first stay true; the others are true only when the story is written. Give them without their full stops.
    """
    sentences, end = [*lasting, *present], f" {text_of(present)}" if present else ""
    return {**story, "text": text_of(sentences), "sentences": sentences, "lasting": len(lasting), "present": end}


def sentences_in(text: str) -> list[str]:
    """Split a story that was stored as one `text` into its sentences."""
    return text.removesuffix(".").split(". ") if text else []


def completed_story(story: StoryData) -> StoryData:
    """Return a story with the keys that release 80bd2e1d did not store."""
    if "sentences" in story:
        return story
    text = story["text"]
    match = re.search(r" It (is not healthy yet|does not serve there yet).*", text, re.DOTALL)
    present = match[0] if match else ""
    left = re.fullmatch(r"(\S+) (gave its clients away|was rebooted)", story.get("cause", ""))
    return {
        **story,
        "sentences": sentences_in(text),
        "lasting": len(sentences_in(text.removesuffix(present))),
        "present": present,
        "departed": left[1] if left else "",
        "was_rebooted": left is not None and left[2] == "was rebooted",
    }
