# SPDX-License-Identifier: Apache-2.0
"""The types of the values in `farm-app.toml`. Each validator returns the parsed value, or refuses with a next step.

Names, paths and schedules end up in files that root reads, so each allows only the characters that it needs.
"""

from __future__ import annotations

import re
from pathlib import PurePosixPath
from typing import Annotated

from pydantic import BeforeValidator, PlainValidator

from farmd.base.phrases import suggestion
from farmd.config.app.values import APP_FILE, HOME
from farmd.config.farm.schema import quoted, refuse, shown, trimmed
from farmd.model.databases import Product

_NAME = re.compile(r"[a-z]([a-z0-9-]{0,22}[a-z0-9])?")
_SIGNALS = ("SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2")


def is_app_name(text: str) -> bool:
    """Return whether `text` can name an application. The names of jobs modules and of farmd's own modules cannot."""
    return bool(_NAME.fullmatch(text)) and not text.endswith("-jobs") and text not in ("proxy", "certbot")


def _validate_app_name(value: object) -> str:
    """Return `value` if it can name an application, and otherwise raise a validation error."""
    if isinstance(value, str) and is_app_name(value):
        return value
    if isinstance(value, str) and _NAME.fullmatch(value):
        raise refuse(f"is {shown(value)}, which farmd needs for a module of its own", "Choose another name.")
    hint = "Use up to 24 lower-case letters, digits and hyphens, a letter first."
    raise refuse(f"is {shown(value)}, which cannot name an application", hint, trimmed(value))


def _validate_page(value: object) -> str:
    """Return `value` if it is the path of a URL, with or without a query, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(r"/[\w./~%?=&:@+,-]{0,500}", value, re.ASCII):
        raise refuse(f"is {shown(value)}, not the path of a page", 'Write one such as "/up".', trimmed(value))
    return value


def _parse_command(value: object) -> str:
    """Return the shell command `value` with plain line ends, or raise a validation error."""
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise refuse(f"is {shown(value)}, not a command", "Write it in quotes, as you would type it into a shell.")
    return value.replace("\r\n", "\n").strip()


def _parse_static_folder(value: object) -> str:
    """Return the folder `value` as a normal path below the release, or raise a validation error."""
    if isinstance(value, str) and re.fullmatch(r"[\w.@+-][\w.@+/-]{0,200}", value, re.ASCII):
        folder = PurePosixPath(value)
        if folder.parts and ".." not in folder.parts:
            return str(folder)
    hint = 'Write one such as "staticfiles". The top folder would publish the source code.'
    raise refuse(f"is {shown(value)}, not a folder inside the application", hint, trimmed(value))


def _parse_data_place(value: object) -> str:
    """Return the folder or file `value` as a normal path below the release, or raise a validation error."""
    if isinstance(value, str) and re.fullmatch(r"[\w.@+-][\w.@+/-]{0,200}", value, re.ASCII):
        place = PurePosixPath(value)
        if place.parts and ".." not in place.parts and place.parts[0] != APP_FILE:
            return str(place)
    hint = 'Write one such as "storage" or "db.sqlite3". Name further folders in "uploads".'
    raise refuse(f"is {shown(value)}, not a folder or a database inside the application", hint, trimmed(value))


def _parse_disposable_folder(value: object) -> str:
    """Return the folder `value` as a normal path below the release or the home, or raise a validation error."""
    if isinstance(value, str) and re.fullmatch(r"(~/)?[\w.@+-][\w.@+/-]{0,200}", value, re.ASCII):
        folder = PurePosixPath(value)
        if folder.parts not in ((), (HOME,)) and ".." not in folder.parts:
            return str(folder)
    hint = 'Write one such as "var/cache", or "~/.config" for one in $HOME. /tmp needs no declaration.'
    raise refuse(f"is {shown(value)}, not a folder inside the application or its home", hint, trimmed(value))


def _parse_variable(value: object) -> str:
    """Convert the value of an environment variable (a string, number or boolean) to text, or raise an error."""
    if isinstance(value, int | float):
        return shown(value)
    if not isinstance(value, str) or "\0" in value:
        raise refuse("is not a string, a number, true or false", "Write it in quotes.")
    return value


def _validate_schedule(value: object) -> str:
    """Return `value` if it has only the characters of a calendar event, and otherwise raise a validation error."""
    if not isinstance(value, str) or not re.fullmatch(r"[\w*][\w*:,./~+ -]{0,100}(?<! )", value, re.ASCII):
        hint = 'Write one such as "daily", "Mon 03:00" or "*:0/15". See `man systemd.time`.'
        raise refuse(f"is {shown(value)}, not a schedule", hint, trimmed(value))
    return value


def _parse_signal(value: object) -> str:
    """Return the full name of the signal `value`, such as "SIGINT" for "int", or raise a validation error."""
    name = f"SIG{str(value).strip().upper().removeprefix('SIG')}"
    if name not in _SIGNALS:
        raise refuse(f"is {shown(value)}", f"It is one of {', '.join(_SIGNALS)}.")
    return name


def _tables_by_product(value: object) -> object:
    """Return `databases` as tables, also if `value` is a list of products. Raises a validation error."""
    products = [value] if isinstance(value, str) else value
    if not isinstance(products, list | dict):
        raise refuse(f"is {shown(value)}", 'Write a list such as ["postgresql", "redis"].')
    for product in products:
        if isinstance(product, dict):
            raise refuse("has a table in its list", "Write [databases.postgresql] on a line, and its keys below.")
        if (word := str(product).strip().lower()) not in tuple(Product):
            choices = f'It can have {quoted(tuple(Product))}. For SQLite, name its folder in "data".'
            raise refuse(f"has {shown(product)}", suggestion(word, tuple(Product), choices))
        if word != product and isinstance(products, dict):
            raise refuse(f"has {shown(product)}", f"Write [databases.{word}].")
    return products if isinstance(products, dict) else {product.strip().lower(): {} for product in products}


ByProduct = BeforeValidator(_tables_by_product)
AppName = Annotated[str, PlainValidator(_validate_app_name)]
HealthPage = Annotated[str, PlainValidator(_validate_page)]
AppCommand = Annotated[str, PlainValidator(_parse_command)]
ReleaseFolder = Annotated[str, PlainValidator(_parse_static_folder)]
DataPlace = Annotated[str, PlainValidator(_parse_data_place)]
DisposableFolder = Annotated[str, PlainValidator(_parse_disposable_folder)]
Variable = Annotated[str, PlainValidator(_parse_variable)]
Schedule = Annotated[str, PlainValidator(_validate_schedule)]
StopSignal = Annotated[str, PlainValidator(_parse_signal)]
