# SPDX-License-Identifier: Apache-2.0
"""Validates a TOML file against its pydantic schema, and rewords pydantic's errors in the terms of the file."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache, reduce
from operator import getitem
from pathlib import Path as FilePath
from typing import Any, TypeVar, cast, get_origin

from pydantic import ValidationError as PydanticError
from pydantic_core import ErrorDetails

from farmd.base.errors import ConfigError
from farmd.base.phrases import closest, listed, suggestion
from farmd.config import spellings
from farmd.config.durations import parse_seconds
from farmd.config.edit import with_spellings
from farmd.config.farm.schema import FarmFile, Table, known_keys, shown, tables_of
from farmd.config.positions import EntryPart, Path, ValidationError
from farmd.config.toml_text import MAX_PROBLEMS, config_error, tables

_T = TypeVar("_T", bound=Table)

_EXPECTED = {
    "string_type": "a string",
    "int_type": "a whole number",
    "int_from_float": "a whole number",
    "float_type": "a number",
    "bool_type": "true or false",
    "list_type": "an array",
    "dict_type": "a table",
    "model_type": "a table",
    "model_attributes_type": "a table",
}
"""pydantic's error types that mean "of another type", and what was expected."""
_HOW = {"string_type": "Write a string, in quotes.", "list_type": 'Write an array, such as ["one", "two"].'}


_BOUNDS = {
    "ge": "It must be at least {}.",
    "gt": "It must be more than {}.",
    "le": "It can be at most {}.",
    "lt": "It must be less than {}.",
    "min_length": "It needs at least {}.",
    "max_length": "It can have at most {}.",
}
"""pydantic's bounds, as they stand in an error's context."""


def read_shape(shape: type[_T], text: str, path: FilePath) -> _T:
    """Parse `text`, the content of `path`, into the schema `shape`. Raises ConfigError with the place of each error."""
    with suppress(ConfigError):
        return cast(_T, _validate_cached(shape, text)[0])
    return _validate(shape, text, path)[0]  # For an error that names the file.


def plainly(shape: type[Table], text: str) -> str:
    """Return the TOML `text` with each value in its canonical spelling: `"tcp"` for `"TCP"`, `80` for `"80"`.

    A text that has only plain spellings, or has an error, comes back as it is.
    """
    with suppress(ConfigError):
        if respelt := _validate_cached(shape, text)[1]:
            return with_spellings(text, respelt)
    return text


@lru_cache(64)
def _validate_cached(shape: type[Table], text: str) -> tuple[Table, dict[Path, object]]:
    """Parse and validate `text` against `shape`, and return the model and the values that were respelt.

    The result is cached, since one change reads the same texts dozens of times, from several folders.
    """
    return _validate(shape, text, FilePath())


def _validate(shape: type[_T], text: str, path: FilePath) -> tuple[_T, dict[Path, object]]:
    """Parse and validate `text` against `shape`, retrying refused values in their canonical spellings.

    Returns the model, and the respelt values by path. Raises ConfigError.
    """
    data = tables(text, path)
    tried: set[Path] = set()
    while True:
        try:
            return shape.model_validate(data), {value_path: _value_at(data, value_path) for value_path in tried}
        except PydanticError as error:
            details = error.errors(include_url=False)
        respellings = {
            tuple(detail["loc"]): value for detail in details if (value := _canonical_spelling(detail)) is not None
        }
        if not (fresh := respellings.keys() - tried):  # Each value gets one try, so this ends.
            raise config_error(_shape_errors(details[:MAX_PROBLEMS], data, shape), text, path)
        for value_path in fresh:
            _value_at(data, value_path[:-1])[value_path[-1]] = respellings[value_path]
        tried |= fresh


def _value_at(data: Any, path: Path) -> Any:
    return reduce(getitem, path, data)


def _canonical_spelling(detail: ErrorDetails) -> object:
    """Return the canonical spelling of the value that pydantic's error `detail` refuses; None if it has none."""
    given, key = detail["input"], detail["loc"][-1]
    match detail["type"]:
        case "farm":
            return detail["ctx"]["means"]
        case "int_type":
            return spellings.whole_number(given)
        case "bool_type":
            return spellings.truth(given)
        case "float_type":
            if isinstance(given, str) and str(key).endswith("_s") and (plain := spellings.duration(given)):
                with suppress(ValueError):
                    return parse_seconds(plain, "ms")
            return spellings.number(given)
        case "list_type" if isinstance(given, str) and re.fullmatch(r"[!-+\--~]+", given):
            return [given]  # With a comma or a space it could be one entry or several.
    return None


def _shape_errors(details: list[ErrorDetails], data: dict[str, Any], shape: type[Table]) -> list[ValidationError]:
    """Convert pydantic's error `details` about `data` into farmd's. A misspelt key is not also reported as missing."""
    unknown = [tuple(detail["loc"]) for detail in details if detail["type"] == "extra_forbidden"]
    misspelt = {
        (*key_path[:-1], closest(str(key_path[-1])[:60], _keys_beside(key_path, shape))) for key_path in unknown
    }
    errors = []
    for detail in details:
        path: Path = tuple(detail["loc"])
        if detail["type"] != "missing" or path not in misspelt:
            errors.append(_reworded_error(detail, data, shape))
    return errors


def _reworded_error(detail: ErrorDetails, data: dict[str, Any], shape: type[Table]) -> ValidationError:
    """Reword pydantic's error `detail` about `data` as a cause and a next step in the terms of the TOML file."""
    path: Path = tuple(detail["loc"])
    key, context = path[-1], detail.get("ctx", {})
    named = next(step for step in reversed(path) if isinstance(step, str))
    where = _table_label(path, data, shape)
    if detail["type"] == "extra_forbidden":
        return _unknown_key(path, where, shape)
    if detail["type"] == "missing":
        if len(path) == 1 and key not in tables_of(shape):
            return ValidationError((), f"there is no {key}", f"Add {key} = ... above the first table.")
        if len(path) == 1:
            header = f"[[{key}]]" if _is_array(str(key), shape) else f"[{key}]"
            return ValidationError(
                (), f"there is no {header} table", f"Add {header} with {_required_keys_text(str(key), shape)}."
            )
        return ValidationError(path, f"{where} has no {key}", f"Add {key} = ... to it.", EntryPart.KEY)
    if detail["type"] == "farm":
        place = f" in {where}" if where else ""
        return ValidationError(path, f'"{named}"{place} {context["what"]}', str(context["next_step"]))
    subject = f'"{named}" in {where}' if where else f'"{named}"'
    if expected := _EXPECTED.get(detail["type"]):
        if len(path) == 2 and path[0] in tables_of(shape) and detail["type"] == "model_type" and named != path[0]:
            step = f"Write [{path[0]}.NAME] above it, with a name of your choice."
            return ValidationError(path, f"[{path[0]}] has no name", step, EntryPart.KEY)
        if named in tables_of(shape) and len(path) <= 2:
            return _not_a_table(path, named, detail["input"], shape)
        step = _HOW.get(detail["type"], f"Write {expected}.")
        return ValidationError(path, f"{subject} is {shown(detail['input'])}, not {expected}", step)
    given = detail["input"]
    value = f"has {len(given)} entries" if isinstance(given, list) else f"is {shown(given)}"
    for bound, words in _BOUNDS.items():
        if bound in context:
            return ValidationError(path, f"{subject} {value}", words.format(f"{context[bound]:g}"))
    return ValidationError(path, f"{subject} {value}", f"{detail['msg']}.")


def _not_a_table(path: Path, table: str, value: object, shape: type[Table]) -> ValidationError:
    if get_origin(shape.model_fields[table].annotation) is dict:
        step = f"Write [{table}.NAME] on a line, once for each."
        return ValidationError(path, f'"{table}" is {shown(value)}, not tables with names', step)
    if not _is_array(table, shape):
        return ValidationError(path, f'"{table}" is {shown(value)}, not a table', f"Write [{table}] on a line, once.")
    if isinstance(value, dict):
        return ValidationError(path, f'"{table}" is a single table', f"Write [[{table}]] on a line, once for each.")
    return ValidationError(
        path, f'"{table}" is {shown(value)}, not tables', f"Write [[{table}]] on a line, once for each."
    )


def _is_array(table: str, shape: type[Table]) -> bool:
    return get_origin(shape.model_fields[table].annotation) is list


def _required_keys_text(table: str, shape: type[Table]) -> str:
    return listed([name for name, field in tables_of(shape)[table].model_fields.items() if field.is_required()])


def _keys_beside(path: Path, shape: type[Table]) -> tuple[str, ...]:
    """Return the keys that the schema `shape` allows in the table which holds the last key of `path`."""
    for step in path[:-1]:
        shape = tables_of(shape).get(str(step), shape)
    return known_keys(None, shape)


def _unknown_key(path: Path, where: str, shape: type[Table]) -> ValidationError:
    key = str(path[-1])[:60]
    known = _keys_beside(path, shape)
    if len(path) == 1:
        choices = f"The tables are {', '.join(known)}." if shape is FarmFile else f"It can be {', '.join(known)}."
        return ValidationError(path, f'unknown table or key "{key}"', suggestion(key, known, choices), EntryPart.KEY)
    choices = f"It can have {', '.join(known)}."
    return ValidationError(path, f'unknown key "{key}" in {where}', suggestion(key, known, choices), EntryPart.KEY)


def _table_label(path: Path, data: dict[str, Any], shape: type[Table]) -> str:
    """Return the name by which a message calls the table that `path` leads into; "" for the top of the file.

    Such names are `[farm]`, `[worker.mail]` and `[[rule]] "web"`.
    """
    table = str(path[0])
    if len(path) < 2 or (isinstance(path[1], int) and table not in tables_of(shape)):
        return ""
    if not isinstance(path[1], int):
        has_names = table in tables_of(shape) and get_origin(shape.model_fields[table].annotation) is dict
        return f"[{table}.{path[1][:60]}]" if has_names and len(path) > 2 else f"[{table}]"
    entry = data[table][path[1]]
    name = (entry.get("name") or entry.get("address")) if isinstance(entry, dict) else None
    return f'[[{table}]] "{name}"' if isinstance(name, str) else f"[[{table}]] number {path[1] + 1}"
