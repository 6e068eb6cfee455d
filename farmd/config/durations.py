# SPDX-License-Identifier: Apache-2.0
"""Durations as people write them: `10s`, `500ms`, `1h30m`, or a bare number in a unit that the reader knows."""

from __future__ import annotations

import re

UNITS = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
"""Seconds in each unit."""
MAX_S = 10 * 365 * 86400.0
_PART = re.compile(r"(\d{1,12}(?:\.\d{1,6})?)(ms|us|d|h|m|s)")


def parse_seconds(text: str, unit: str = "s") -> float:
    """Parse the duration `text` into seconds. A bare number counts in `unit`.

    Raises ValueError with a message that continues a sentence about the key: "is ...".

    A value that is not a whole multiple of `unit` is refused, not rounded.
    """
    stripped = text.strip()
    if re.fullmatch(r"\d{1,12}", stripped):
        total = int(stripped) * UNITS[unit]
    else:
        parts = _PART.findall(stripped)
        if not parts or "".join(number + name for number, name in parts) != stripped:
            raise ValueError(f'is "{text[:40]}", not a duration such as "10s" or "1h30m"')
        total = sum(float(number) * UNITS[name] for number, name in parts)
    if total > MAX_S:
        raise ValueError(f'is "{text[:40]}", more than ten years')
    steps = total / UNITS[unit]
    if abs(steps - round(steps)) > 1e-6:
        raise ValueError(f'is "{text[:40]}", which is not a multiple of 1{unit}')
    return total


def duration_text(duration_s: float) -> str:
    """Return the duration in the largest unit that makes it a whole number, such as `90s`."""
    for unit, unit_s in UNITS.items():
        if duration_s >= unit_s and abs(duration_s / unit_s - round(duration_s / unit_s)) < 1e-9:
            return f"{round(duration_s / unit_s)}{unit}"
    return "0s"
