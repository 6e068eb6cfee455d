# SPDX-License-Identifier: Apache-2.0
"""Converts values to plain JSON and back, as their type hints say.

A dataclass is an object with its fields in order, a set is a sorted list, and bytes are hexadecimal. A reader ignores
unknown keys, and takes the default for a missing one, so another release may know more or fewer fields.
Exceptions stand in `Annotated`: a `WireName`, a `WireForm`, or one of the marks below.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from functools import cache, partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, NewType, TypeVar, Union, cast, get_args, get_origin, get_type_hints

SPARSE = object()
"""The field is left out while it has its default."""
FLAT = object()
"""The keys of the field's value stand in the enclosing object."""
ROW = object()
"""The dataclass is a list of its values. It can never gain a field."""

_T = TypeVar("_T")


class WireName(NamedTuple):
    """A field's key, if that is not its name in Python."""

    key: str


class WireForm(NamedTuple):
    """How a value is converted."""

    write: Callable[[Any], Any]
    read: Callable[[Any], Any]


_PLAIN = WireForm(lambda value: value, lambda data: data)
_FORMS = {Any: _PLAIN, object: _PLAIN, bytes: WireForm(bytes.hex, bytes.fromhex), Path: WireForm(str, Path)}


def to_json(value: Any, hint: Any = None) -> Any:
    """Convert `value` to plain JSON data, as the type `hint` says. A dataclass needs no `hint`."""
    return _form(hint or value.__class__, False).write(value)


def from_json(hint: type[_T], data: Any, *, is_strict: bool = False) -> _T:
    """Convert the JSON `data` that `to_json` made to the type `hint`. Raises KeyError, TypeError or ValueError.

    `is_strict`: also check the type of each integer, string and boolean.
    """
    return cast(_T, _form(cast(Any, hint), is_strict).read(data))


def partial_form(kind: type, names: str, **hints: Any) -> WireForm:
    """Return the JSON converters for the dataclass `kind` that cover only the fields in `names`, in that order.

    `hints` replace the hints of single fields, so the dataclass need not know of this module.
    """
    return _object(kind, False, names.split(), **hints)


@cache
def _form(hint: Any, is_strict: bool) -> WireForm:
    """Return the pair of functions that convert values of the type `hint` to JSON and back.

    With `is_strict`, reading also checks the type of each integer, string and boolean.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        if ROW in arguments:
            return _row(arguments[0], is_strict)
        return next((mark for mark in arguments if isinstance(mark, WireForm)), None) or _form(arguments[0], is_strict)
    if origin is not None:
        return _container(
            origin, [_form(argument, is_strict) for argument in arguments if argument not in (..., NoneType)]
        )
    if isinstance(hint, NewType):
        return _form(hint.__supertype__, is_strict)
    if is_dataclass(hint):
        return _object(hint, is_strict)
    if hint in (bool, int, str):
        return WireForm(_PLAIN.write, partial(_exactly, hint)) if is_strict else _PLAIN
    return _FORMS.get(hint) or WireForm(_PLAIN.write, hint)  # An enum, a float or a TypedDict.


def _exactly(kind: type, data: object) -> object:
    """Return `data` if its type is exactly `kind`; otherwise raise ValueError."""
    if type(data) is not kind:
        raise ValueError(f"{data!r} is no {kind.__name__}")
    return data


def _container(origin: Any, items: list[WireForm]) -> WireForm:
    """Return the JSON converters for an optional, mapping, tuple, set or list.

    `origin` is the container's type, as `typing.get_origin` gives it. `items` has the converters for its type
    arguments.
    """
    write, read = items[-1]
    if origin in (Union, UnionType):  # Only `X | None`.
        return WireForm(partial(_optional, write), partial(_optional, read))
    if issubclass(origin, Mapping):
        return WireForm(partial(_values, write), partial(_values, read))
    if len(items) > 1:
        return WireForm(
            lambda value: [form.write(item) for form, item in zip(items, value, strict=True)],
            lambda data: tuple(form.read(item) for form, item in zip(items, data, strict=True)),
        )
    if origin is frozenset:
        return WireForm(lambda value: sorted(map(write, value)), lambda data: frozenset(map(read, data)))
    kind = tuple if origin is tuple else list
    return WireForm(lambda value: list(map(write, value)), lambda data: kind(map(read, data)))


def _optional(convert: Callable[[Any], Any], value: object) -> object:
    return None if value is None else convert(value)


def _values(convert: Callable[[Any], Any], mapping: Any) -> object:
    return {key: convert(value) for key, value in dict(mapping).items()}


def _row(kind: Any, is_strict: bool) -> WireForm:
    """Return the JSON converters that write the dataclass `kind` as a list of its fields' values, and read it.

    With `is_strict`, reading also checks the type of each integer, string and boolean.
    """
    hints = get_type_hints(kind, include_extras=True)
    write, read = _container(tuple, [_form(hint, is_strict) for hint in hints.values()])
    return WireForm(lambda value: write([getattr(value, name) for name in hints]), lambda data: kind(*read(data)))


def _object(kind: Any, is_strict: bool, names: Sequence[str] = (), /, **other_hints: Any) -> WireForm:
    """Return the JSON converters that write the dataclass `kind` as an object, and read it.

    `names` selects and orders the fields, by default all; `other_hints` replace the type hints of single fields. With
    `is_strict`, reading also checks the type of each integer, string and boolean.
    """
    hints = get_type_hints(kind, include_extras=True) | other_hints
    by_name = {field.name: field for field in fields(kind)}
    layout = []
    for field in (by_name[name] for name in names or by_name):
        marks = getattr(hints[field.name], "__metadata__", ())
        key = next((mark.key for mark in marks if isinstance(mark, WireName)), field.name)
        layout.append((field, key, marks, _form(hints[field.name], is_strict)))

    def write(value: object) -> dict[str, Any]:
        data: dict[str, Any] = {}
        for field, key, marks, form in layout:
            field_value = getattr(value, field.name)
            if FLAT in marks:
                data |= form.write(field_value)
            elif SPARSE not in marks or field_value != field.default:
                data[key] = form.write(field_value)
        return data

    def read(data: Any) -> object:
        """Build the dataclass from the JSON object `data`, with defaults for missing keys."""
        values = {}
        for field, key, marks, form in layout:
            if FLAT in marks:
                values[field.name] = form.read(data)
            elif key in data or (field.default is MISSING and field.default_factory is MISSING):
                values[field.name] = form.read(data[key])
        return kind(**values)

    return WireForm(write, read)
