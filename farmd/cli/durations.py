# SPDX-License-Identifier: Apache-2.0
"""Reads a duration on the command line: a number of seconds, or one with a unit as in module.toml."""

from __future__ import annotations


def parse_seconds(text: str) -> float:
    """Return the seconds that `text` means, such as `30`, `30s`, `5m` or `inf`. Raises typer.BadParameter."""
    from typer import BadParameter

    from farmd.config.durations import seconds

    try:
        return float(text) if text == "inf" or text.lstrip("0123456789.eE+") == "" else seconds(text)
    except ValueError:
        raise BadParameter(f"{text!r} is no duration. Write for example 30, 30s, 5m or 2h") from None
