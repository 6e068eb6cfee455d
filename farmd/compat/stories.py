# SPDX-License-Identifier: Apache-2.0
"""Reads the stories and events that release 80bd2e1d has stored, which have sentences instead of values."""

import re

from farmd.model.storydata import StoryData


def cause_of_refusal(text: str) -> str:
    """Extract the cause for a story from the `text` of an old `module.refused` event, without its details."""
    return text.partition(": ")[2].partition(":")[0].replace("this copy", "its replica")


def former_owners(cause: str) -> list[str]:
    """Return all words of an old `module.takes_over` event's `cause`. The former owners' names are among them."""
    return cause.split()


def waits_for_module(cause: str, module: str) -> bool:
    """Return whether the `cause` text of an old event, which lacks the value `needs`, blames `module`."""
    return f"module {module} is" in cause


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
