# SPDX-License-Identifier: Apache-2.0
"""Values as people write them, and the plain spelling of each. Pure.

Readers validate plain spellings only, and revisions carry only those: so nodes of every release read the same.
Each function returns None for a text that is no such spelling, or could mean two things.
"""

from __future__ import annotations

import re
from ipaddress import ip_interface

_TRUTHS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_UNITS = {
    "d": ("day", "days"),
    "h": ("hr", "hrs", "hour", "hours"),
    "m": ("min", "mins", "minute", "minutes"),
    "s": ("sec", "secs", "second", "seconds"),
    "ms": ("msec", "millisecond", "milliseconds"),
    "us": ("usec", "\u00b5s", "\u03bcs"),
}
_UNIT_OF = {word: unit for unit, words in _UNITS.items() for word in (unit, *words)}
_PART = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,6})?)\s*([^\W\d]+)\s*")
_LONGEST = 100


def whole_number(value: object) -> int | None:
    """Return the integer that a string or float such as `"80"` or `80.0` stands for, or None."""
    if isinstance(value, float):
        return int(value) if value.is_integer() and abs(value) < 1e18 else None
    return int(value) if isinstance(value, str) and re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", value) else None


def number(value: object) -> float | None:
    """Return the number that a `value` such as `"1.5"` or `"80"` stands for, or None."""
    is_fraction = isinstance(value, str) and re.fullmatch(r"\s*[+-]?[0-9]{1,18}\.[0-9]{1,18}\s*", value)
    return float(str(value)) if is_fraction else whole_number(value)


def truth(value: object) -> bool | None:
    """Return the boolean that a string such as `"true"`, `"Yes"` or `"off"` stands for, or None."""
    return _TRUTHS.get(value.strip().lower()) if isinstance(value, str) else None


def word(text: str) -> str:
    """Normalize a keyword to lower case with hyphens and no outer spaces: `client-ip` for `Client_IP `."""
    return text.strip().lower().replace("_", "-")


def address(text: str) -> str | None:
    """Return the bare IP address in `text`, such as `192.0.2.7` for `192.0.2.7/24`.

    Returns None if there is none. A network such as `192.0.2.0/24` is no address.
    """
    try:
        interface = ip_interface(text.strip().strip("[]"))
    except ValueError:
        return None
    is_network = interface.ip == interface.network.network_address and interface.network.num_addresses > 2
    return None if is_network or "%" in text else str(interface.ip)


def duration(text: str) -> str | None:
    """Return the canonical spelling of a duration, such as `1m30s` for `1 min 30 s`; None if unknown or ambiguous."""
    given = text.strip().lower()
    if len(given) > _LONGEST or _PART.sub("", given):
        return None
    parts = _PART.findall(given)
    is_known = parts and all(unit in _UNIT_OF for _, unit in parts)
    if is_known and any(_UNIT_OF[unit] == "ms" and re.search(r"\.\d{3}$", count) for count, unit in parts):
        return None  # In many countries "1.000 ms" is a second.
    return "".join(count + _UNIT_OF[unit] for count, unit in parts) if is_known else None
