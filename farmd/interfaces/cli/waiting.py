# SPDX-License-Identifier: Apache-2.0
"""`--wait [SECONDS]` and `--no-wait`, alike for every command that waits, and units in all options of seconds."""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from farmd.config.durations import parse_seconds


@dataclass(frozen=True, slots=True)
class Waiting:
    """How a verb waits. Its parameter `wait` is a number of seconds, or a switch beside `wait_duration`."""

    limit_s: float
    """What `--wait` without a number means."""
    is_switch: bool
    """The verb does not wait unless it is asked to."""

    @classmethod
    def of(cls, parameters: Sequence[inspect.Parameter]) -> Waiting | None:
        """Return the wait settings of a verb with these `parameters`, or None if it has no parameter `wait`."""
        defaults = {parameter.name: parameter.default for parameter in parameters}
        if "wait" not in defaults:
            return None
        return cls(defaults.get("wait_duration", defaults["wait"]), is_switch="wait_duration" in defaults)

    def as_options(self, parameters: Sequence[inspect.Parameter]) -> list[inspect.Parameter]:
        """Return the verb's `parameters` for Typer: the one option `--wait` stands for `wait` and `wait_duration`."""
        limit = "no limit" if math.isinf(self.limit_s) else f"{self.limit_s:g}"
        text = (
            f"Wait until it is healthy, at most SECONDS; then exit 3  [SECONDS: {limit}]"
            if self.is_switch
            else f"Wait until it is done, at most SECONDS; then exit 7. 0 or --no-wait: do not  [default: {limit}]"
        )
        option = Annotated[float | None, typer.Option("--wait", metavar="[SECONDS]", min=0, help=text)]
        return [
            parameter.replace(annotation=option, default=None) if parameter.name == "wait" else parameter
            for parameter in parameters
            if parameter.name != "wait_duration"
        ]

    def verb_arguments(self, given: dict[str, Any]) -> dict[str, Any]:
        """Convert the parsed options `given` into the verb's arguments, filling in the default time to wait."""
        wait_s = self.limit_s if given["wait"] is None else given["wait"]
        if not self.is_switch:
            return given | {"wait": wait_s}
        return given | {"wait": bool(given["wait"]), "wait_duration": wait_s}


def normalize_durations(context: Any, words: Sequence[str], bare_s: Mapping[str, float]) -> list[str]:
    """Return a command's `words` rewritten so that Typer can parse them: it knows neither units nor optional values.

    A value of SECONDS with a unit, as in `--within 5m`, becomes a number, and `--no-wait` becomes `--wait=0`. An option
    in `bare_s` that has no value gets the one from there. `context` is Typer's context of the command.
    """
    options = (option for option in context.command.params if not getattr(option, "is_flag", True))
    metavars = {name: option.metavar or "" for option in options for name in option.opts}
    result, rest = [], list(words)
    while rest and rest[0] != "--" and (context.allow_interspersed_args or rest[0].startswith("-")):
        word = rest.pop(0)
        name, equals, value = word.partition("=")
        if word == "--no-wait" and "--wait" in bare_s:
            result.append("--wait=0")
        elif word in bare_s and not (rest and _in_seconds(rest[0])):
            result.append(f"{word}={bare_s[word]}")
        elif name in metavars and (equals or rest):
            value = value if equals else rest.pop(0)
            result += [name, (_in_seconds(value) or value) if "SECONDS" in metavars[name] else value]
        else:
            result.append(word)
    return result + rest


def _in_seconds(text: str) -> str:
    """Convert a duration such as `90` or `1m30s` to its number of seconds, as text; "" if `text` is no duration."""
    with suppress(ValueError):
        float(text)
        return text
    with suppress(ValueError):
        return str(parse_seconds(text, "ms")).removesuffix(".0")
    return ""
