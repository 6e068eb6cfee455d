# SPDX-License-Identifier: Apache-2.0
"""`--wait [SECONDS]` and `--no-wait`, alike for every command that waits."""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import typer
from typer.core import TyperCommand


@dataclass(frozen=True, slots=True)
class Waiting:
    """How a verb waits. Its parameter `wait` is a number of seconds, or a switch beside `wait_duration`."""

    limit_s: float
    """What `--wait` without a number means."""
    is_switch: bool
    """The verb does not wait unless it is asked to."""

    @classmethod
    def of(cls, parameters: Sequence[inspect.Parameter]) -> Waiting | None:
        """How the verb with these parameters waits; None if it does not."""
        defaults = {one.name: one.default for one in parameters}
        if "wait" not in defaults:
            return None
        return cls(defaults.get("wait_duration", defaults["wait"]), is_switch="wait_duration" in defaults)

    def offered(self, parameter: inspect.Parameter) -> inspect.Parameter:
        """The verb's `parameter` as the command line has it."""
        if parameter.name == "wait":
            limit = "no limit" if math.isinf(self.limit_s) else f"{self.limit_s:g}"
            text = (
                f"Wait until it is healthy, at most SECONDS; then exit 3  [SECONDS: {limit}]"
                if self.is_switch
                else f"Wait until it is done, at most SECONDS; then exit 7. 0 or --no-wait: do not  [default: {limit}]"
            )
            option = typer.Option("--wait", metavar="[SECONDS]", min=0, help=text)
        elif parameter.name == "wait_duration":
            option = typer.Option("--wait-duration", min=0, hidden=True)
        else:
            return parameter
        return parameter.replace(annotation=Annotated[float | None, option], default=None)

    def arguments(self, given: dict[str, Any]) -> dict[str, Any]:
        """What the command line has `given`, as the verb takes it."""
        wait_s = self.limit_s if given["wait"] is None else given["wait"]
        if not self.is_switch:
            return given | {"wait": wait_s}
        duration_s = wait_s if given["wait_duration"] is None else given["wait_duration"]
        return given | {"wait": bool(given["wait"]), "wait_duration": duration_s}

    def spelled_out(self, words: Sequence[str], with_value: Collection[str]) -> Iterator[str]:
        """Give `--wait` its number: the option parser knows no optional values. `with_value`: the other options."""
        is_value = False
        for index, word in enumerate(words):
            if is_value:
                yield word
            elif word == "--":
                yield from words[index:]
                return
            elif word == "--no-wait":
                yield "--wait=0"
            elif word == "--wait" and not _is_number("".join(words[index + 1 : index + 2])):
                yield f"--wait={self.limit_s}"
            else:
                yield word
            is_value = not is_value and word in with_value

    def command_class(self) -> type[TyperCommand]:
        """The class that parses the verb's command line."""
        spelled_out = self.spelled_out

        class WaitingCommand(TyperCommand):
            def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
                options = (one for one in self.params if not getattr(one, "is_flag", True) and one.name != "wait")
                return super().parse_args(ctx, list(spelled_out(args, {name for one in options for name in one.opts})))

        return WaitingCommand


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True
