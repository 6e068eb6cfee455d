# SPDX-License-Identifier: Apache-2.0
"""Reads the events that release 80bd2e1d has stored, which have sentences instead of values."""


def cause_of_refusal(text: str) -> str:
    """Extract the cause for a story from the `text` of an old `module.refused` event, without its details."""
    return text.partition(": ")[2].partition(":")[0].replace("this copy", "its replica")


def former_owners(cause: str) -> list[str]:
    """Return all words of an old `module.takes_over` event's `cause`. The former owners' names are among them."""
    return cause.split()


def waits_for_module(cause: str, module: str) -> bool:
    """Return whether the `cause` text of an old event, which lacks the value `needs`, blames `module`."""
    return f"module {module} is" in cause
