# SPDX-License-Identifier: Apache-2.0
"""Derives the reading and writing of a key from its one declaration, which is a field of a table in a `schema`.

    failback_delay: Annotated[Duration, Key(modes=(ModuleMode.LIGHT,))] = 0.0
    '''How long a node's priority must have been higher before the node takes the module.'''

The field has the type, the validators and the default. Its docstring is the help in the reference and the man page;
a last sentence `Default: ...` describes a default that is no plain value. The key fills the attribute of the same name
in a frozen dataclass, with `_s` appended for a duration. A `Key` says what differs from that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from farmd.config.durations import duration_text


def _frozen(value: Any) -> Any:
    """Return a key's value as a frozen dataclass holds it: a list as a tuple, and a table as its `value()`."""
    if isinstance(value, list):
        return tuple(map(_frozen, value))
    if isinstance(value, dict):
        return {name: _frozen(entry) for name, entry in value.items()}
    return value.value() if isinstance(value, BaseModel) else value  # type: ignore[attr-defined]


def _toml_value(value: Any) -> Any:
    """Return an attribute's value as a TOML file has it. A float is a duration."""
    if isinstance(value, tuple):
        return list(map(_toml_value, value))
    if isinstance(value, Mapping):
        return {name: _toml_value(entry) for name, entry in value.items()}
    if isinstance(value, float):
        return duration_text(value)
    return str(value) if isinstance(value, Path) else value


@dataclass(frozen=True)
class Key:
    """How a key differs from the rules above, and where it is allowed."""

    attribute: str = ""
    """The attribute that the key fills, if that has another name."""
    read: Callable[[Any], Any] = _frozen
    """Makes the attribute's value of the key's."""
    write: Callable[[Any], Any] = _toml_value
    """The inverse of `read`."""
    modes: tuple[str, ...] = ()
    """The modes of a module in which the key is allowed; empty for all."""
    checks: tuple[str, ...] = ()
    """The kinds of checks for which the key is allowed, by their own keys; empty for all."""


@cache
def declared_keys(table: type[BaseModel]) -> dict[str, Key]:
    """Return the `Key` of each field of `table`, in the order of their declaration."""
    keys = {}
    for name, field in table.model_fields.items():
        keys[name] = next((mark for mark in field.metadata if isinstance(mark, Key)), Key())
    return keys


def attribute_names(table: type[BaseModel], value_class: type) -> dict[str, str]:
    """Map each key of `table` that fills an attribute of the dataclass `value_class` to that attribute's name."""
    attributes = {field.name for field in fields(value_class)}
    names = {}
    for name, key in declared_keys(table).items():
        for candidate in (key.attribute,) if key.attribute else (name, f"{name}_s"):
            if candidate in attributes:
                names[name] = candidate
    return names


def read_attributes(table: BaseModel, value_class: type, **derived: object) -> dict[str, Any]:
    """Return the arguments with which `value_class` holds what `table` says.

    `derived` are the attributes that the caller has worked out itself, because they depend on several keys.
    """
    keys = declared_keys(type(table))
    attributes = dict(derived)
    for name, attribute in attribute_names(type(table), value_class).items():
        if attribute not in derived:
            attributes[attribute] = keys[name].read(getattr(table, name))
    return attributes


def written_keys(table: type[BaseModel], value: object, **usual: object) -> dict[str, Any]:
    """Return the keys of `table` that describe the dataclass `value`, with TOML values. Defaults are left out.

    `usual` gives, by attribute name, values that count as the default in place of the table's own.
    """
    keys = declared_keys(table)
    written = {}
    for name, attribute in attribute_names(table, type(value)).items():
        field, held = table.model_fields[name], getattr(value, attribute)
        if attribute in usual:
            is_default = held == usual[attribute]
        else:
            is_default = not field.is_required() and held == keys[name].read(field.default)
        if not is_default:
            written[name] = keys[name].write(held)
    return written
