# SPDX-License-Identifier: Apache-2.0
"""A route of the local API, and what a request gives: its query string and its JSON body, checked."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import MISSING, dataclass, fields, make_dataclass
from functools import cache
from inspect import Parameter, signature
from math import inf
from typing import Any, NamedTuple, TypeVar, cast, get_args, get_origin, get_type_hints

from starlette.requests import Request
from starlette.responses import Response

from farmd.base.findings.catalogue.api import (
    NO_SUCH_FIELD,
    NO_SUCH_PARAMETER,
    NOT_A_NUMBER,
    OUT_OF_RANGE,
    VALUE_MISSING,
    WRONG_TYPE,
)
from farmd.base.findings.finding import FindingKind
from farmd.base.net.httpd import read_object
from farmd.model.runtime.callers import AccessRole

MAX_BODY_BYTES = 64 * 1024

_T = TypeVar("_T")


class Query:
    """A request's query string, with checked access to its parameters."""

    def __init__(self, request: Request, known: set[str]) -> None:
        """Read the query of `request`. Raises BadRequest if it has a parameter that is not in `known`."""
        self._values = request.query_params
        for name in self._values:
            if name not in known:
                raise NO_SUCH_PARAMETER.error(name=name, known=_valid_names_text("parameters", known))

    def number(self, name: str, kind: type[_T], default: _T, *, low: float = -inf, high: float = inf) -> _T:
        """Return the parameter `name` as a number of type `kind`, or `default` if it is not given.

        Raises BadRequest if it is no number, or is outside `low` to `high`.
        """
        text = self._values.get(name)
        if text is None:
            return default
        word = "whole number" if kind is int else "number"
        span = word if high == inf else f"{word} from {low:g} to {high:g}"
        try:
            value = kind(text)  # type: ignore[call-arg]
        except ValueError as error:
            raise NOT_A_NUMBER.error(name=name, text=repr(text), word=word, span=span) from error
        # Written so that NaN is out of range too.
        if not low <= value <= high:  # type: ignore[operator]
            raise OUT_OF_RANGE.error(name=name, text=text, span=span)
        return value

    def optional_port(self, name: str) -> int | None:
        """Return the parameter `name` as a port number, or None if it is not given. Raises BadRequest."""
        return self.number(name, int, 0, low=0, high=65535) if name in self._values else None

    def parsed(self, name: str, parse: Callable[[str], _T], refusal: FindingKind, /, **values: object) -> _T | None:
        """Return the parameter `name` as converted by `parse`, or None if it is not given.

        If `parse` raises ValueError, raises the error of `refusal`, filled in with the parameter's text and `values`.
        """
        text = self._values.get(name)
        try:
            return None if text is None else parse(text)
        except ValueError as error:
            raise refusal.error(text=repr(text), **values) from error


class BodyField(NamedTuple):
    """A field of a request's body, as its dataclass declares it."""

    attribute: str
    key: str
    """Its name in JSON: the attribute, without the underscore that ends a Python keyword."""
    kind: type
    default: Any
    """`MISSING` if it must be given, None if it may also be null."""


def fields_of(shape: type) -> list[BodyField]:
    """Return the fields of `shape`, a dataclass that declares a request's body. Parsing and OpenAPI both use them."""
    hints, body_fields = get_type_hints(shape), []
    for declared in fields(shape):
        hint = get_args(hints[declared.name])[0] if declared.default is None else hints[declared.name]
        default = declared.default if declared.default_factory is MISSING else declared.default_factory()
        body_fields.append(BodyField(declared.name, declared.name.removesuffix("_"), get_origin(hint) or hint, default))
    return body_fields


async def read_body(request: Request, shape: type[_T], only: Collection[str] | None = None) -> _T:
    """Parse the JSON body of `request` into the dataclass `shape`, whose `MOST_BYTES` may raise the size limit.

    Raises BadRequest.

    With `only`, all other fields are refused.
    """
    return body_from(await read_fields(request, shape), shape, only)


async def read_fields(request: Request, shape: type) -> dict[str, Any]:
    """Return the JSON object in the body of `request`, within the size limit of `shape`. Raises BadRequest."""
    return await read_object(request, getattr(shape, "MOST_BYTES", MAX_BODY_BYTES))


def body_from(given: Mapping[str, Any], shape: type[_T], only: Collection[str] | None = None) -> _T:
    """Convert the fields `given` to the dataclass `shape`, as `read_body` does."""
    declared = [field for field in fields_of(shape) if only is None or field.key in only]
    known = {field.key for field in declared}
    for name in given:
        if name not in known:
            raise NO_SUCH_FIELD.error(name=name, known=_valid_names_text("fields", known))
    return shape(**{field.attribute: _checked(field, given.get(field.key, field.default)) for field in declared})


def _checked(field: BodyField, value: object) -> object:
    """Return `value` if it has the type of the body's `field`. Raises BadRequest if it is missing or mistyped."""
    if value is None and field.default is None:
        return None
    if value is None or value is MISSING:
        raise VALUE_MISSING.error(name=field.key, expected=_JSON_WORDS[field.kind])
    # In Python a bool is an int; in JSON it is not.
    if not isinstance(value, field.kind) or (field.kind is int and isinstance(value, bool)):
        raise WRONG_TYPE.error(name=field.key, value=repr(value), expected=_JSON_WORDS[field.kind])
    return value


@dataclass(frozen=True, slots=True)
class NoBody:
    """A request without fields."""


_JSON_WORDS: dict[type, str] = {
    bool: "true or false value",
    int: "whole number",
    str: "text",
    list: "list",
    dict: "JSON object",
}


def _valid_names_text(what: str, names: set[str]) -> str:
    """Return the sentence for an error that lists the valid `names` of `what`: "parameters" or "fields"."""
    return f"The {what} here are {', '.join(sorted(names))}" if names else f"There are no {what} here"


@dataclass(frozen=True, slots=True)
class ApiRoute:
    """A path of the API: `answer` returns the data for the envelope or raises FarmError."""

    path: str
    """Such as `/v1/mirrors/{name}`."""
    kind: str
    answer: Callable[..., Awaitable[Mapping[str, Any] | Response]]
    """The handler. Its signature declares the request, as in `async def drain(member: str, *, force: bool = False)`.

    A parameter that the path names gets that part of it. Keyword-only parameters are the fields of the JSON body; or a
    parameter `body` gets them as its dataclass. Any other gets the request, whose caller is in `request.state.caller`.
    A Response goes out as it is, without an envelope."""
    method: str = "GET"
    least: AccessRole | None = None
    """The least role that may call it; None: `monitor` for a GET, else `admin`."""
    is_command: bool = True
    """Whether a call other than GET is logged with its caller. False for frequent calls, such as those of scripts."""
    takes_deploy_tokens: bool = False
    """Whether a token for the application that the path names may call it, too. No other route takes such a token."""

    @property
    def body(self) -> type | None:
        """The dataclass that declares the request's body; None if `answer` reads the body itself."""
        return _body_of(getattr(self.answer, "__func__", self.answer))

    async def call(self, request: Request) -> Mapping[str, Any] | Response:
        """Check the body of `request`, call the route's handler with its declared arguments, and return the result."""
        body: Any = None if self.body is None else await read_body(request, self.body)
        return await self.answer(**self.arguments(request, body))

    def arguments(self, request: Request, body: object, **more: object) -> dict[str, Any]:
        """Return the arguments that the handler declares. `more` are further ones that it may ask for by name."""
        named = {**request.path_params, "body": body, **more}
        arguments = {}
        for name, parameter in signature(self.answer).parameters.items():
            is_field = parameter.kind is Parameter.KEYWORD_ONLY
            arguments[name] = getattr(body, name) if is_field else named.get(name, request)
        return arguments

    @property
    def role(self) -> AccessRole:
        """The least role that may call this route."""
        return self.least or (AccessRole.MONITOR if self.method == "GET" else AccessRole.ADMIN)


@cache
def _body_of(answer: Callable[..., object]) -> type | None:
    """Return the dataclass of the request body that the handler `answer` declares, or None if it declares none.

    That is the type of its parameter `body`, or a class made from its keyword-only parameters.
    """
    declared = []
    for name, parameter in signature(answer).parameters.items():
        if name == "body":
            return cast(type, get_type_hints(answer)[name])
        if parameter.kind is Parameter.KEYWORD_ONLY:
            default = MISSING if parameter.default is Parameter.empty else parameter.default
            declared.append((name, get_type_hints(answer)[name], default))
    # No repr: it may hold a password.
    return make_dataclass("Body", declared, kw_only=True, repr=False) if declared else None


def operation_of(request: Request) -> str:
    """Return the ident of the planned operation that has sent `request`, or "" if a person has."""
    return request.headers.get("farmd-operation", "")
