# SPDX-License-Identifier: Apache-2.0
"""Generates the API's OpenAPI 3.1 document from its routes."""

from __future__ import annotations

import builtins
import copy
import json
import re
import types
from collections.abc import Sequence
from dataclasses import MISSING
from pathlib import Path
from typing import Any, NotRequired, get_args, get_origin, get_type_hints, is_typeddict

from farmd import __version__
from farmd.base.findings.catalogue import kinds_by_code
from farmd.config.toml_text import tables
from farmd.daemon.runtime.change_route import ChangeRoute
from farmd.daemon.runtime.routes import ApiRoute, NoBody, fields_of
from farmd.model import answers, explanation, refusals, rolling, storydata

_ERROR = "Error"
_PLAIN = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
_PARAMETER = re.compile(r"\{(\w+)(?::\w+)?\}")

_CONSENT = {
    "yes": {"type": "boolean", "default": False},
    "accept": {"type": ["string", "array"], "items": {"type": "string"}},
    "plan": {"type": "string", "default": ""},
}
"""The fields that the body of every change may have."""


def public_routes() -> dict[str, Any]:
    """Return the documentation of the public routes from `public.toml`, keyed by "METHOD PATH"."""
    return tables(Path(__file__).with_name("public.toml").read_text(encoding="utf-8"))


def describe(paths: Sequence[ApiRoute]) -> dict[str, Any]:
    """Return the OpenAPI document of the routes `paths`. The schemas of answers come from `farmd.model`."""
    schemas: dict[str, Any] = {}
    shapes = vars(answers) | vars(explanation) | vars(refusals) | vars(rolling) | vars(storydata)
    for kind in sorted({_ERROR, *(route.kind for route in paths if route.kind)}):
        shape = shapes.get(kind) or shapes.get(f"{kind}Data")
        schemas[kind] = {"type": "object"} if shape is None else _object_schema(shape, schemas)
    schemas["FindingCode"] = {"type": "string", "examples": list(kinds_by_code())}  # No enum: releases add codes.
    described: dict[str, dict[str, Any]] = {}
    public = public_routes()
    for route in paths:
        path, operation = _PARAMETER.sub(r"{\1}", route.path), _operation(route)
        if documentation := public.get(f"{route.method} {path}"):
            _add_public_docs(operation, documentation)
        described.setdefault(path, {})[route.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": "farmd", "version": __version__, "description": "Every answer is an envelope around `data`."},
        "servers": [{"url": "https://NODE:4807"}],
        "tags": [
            {"name": "public", "description": "For your programs."},
            {"name": "internal", "description": "For farmctl, the console and the other nodes."},
        ],
        "paths": described,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer", "description": "`farmctl user token`"}},
        },
        "security": [{"bearer": []}],
    }


def _object_schema(shape: Any, schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON schema of the TypedDict `shape`. The schemas of nested TypedDicts are added to `schemas`."""
    fields = {name: _schema(hint, schemas) for name, hint in get_type_hints(shape).items()}
    # `__required_keys__` is wrong for annotations that are strings.
    marked = get_type_hints(shape, include_extras=True)
    required = sorted(name for name, hint in marked.items() if get_origin(hint) is not NotRequired)
    about = (shape.__doc__ or "").strip().partition("\n")[0]
    return {"type": "object", "description": about, "properties": fields, "required": required}


def _schema(hint: Any, schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON schema of the type `hint`; an empty schema for a type that is not supported.

    For a TypedDict, add its schema to the shared `schemas` and return a reference to that.
    """
    if hint in _PLAIN:
        return {"type": _PLAIN[hint]}
    if is_typeddict(hint):
        if hint.__name__ not in schemas:
            schemas[hint.__name__] = {}  # A placeholder, because the type may refer to itself.
            schemas[hint.__name__] = _object_schema(hint, schemas)
        return {"$ref": f"#/components/schemas/{hint.__name__}"}
    parts = [_schema(part, schemas) for part in get_args(hint)]
    match get_origin(hint):
        case types.UnionType:
            return {"anyOf": parts}
        case builtins.list:
            return {"type": "array", "items": parts[0]}
        case builtins.dict:
            return {"type": "object", "additionalProperties": parts[1]}
    return {}


def _operation(route: ApiRoute) -> dict[str, Any]:
    names = _PARAMETER.findall(route.path)
    operation: dict[str, Any] = {
        "operationId": re.sub(r"\W+", "-", route.method.lower() + _PARAMETER.sub(r"\1", route.path)),
        "tags": ["internal"],
        "description": f"For the role {route.role} and those above it.",
        "parameters": [{"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names],
        "responses": {"200": _response_object(route.kind), "default": _response_object(_ERROR)},
    }
    if isinstance(route, ChangeRoute):
        schema = _request_schema(route.body or NoBody)
        schema["properties"] |= copy.deepcopy(_CONSENT)
        operation["requestBody"] = {"content": {"application/json": {"schema": schema}}}
    elif route.method != "GET":
        operation["requestBody"] = {"content": {"application/json": {"schema": _request_schema(route.body)}}}
    return operation


def _add_public_docs(operation: dict[str, Any], words: dict[str, Any]) -> None:
    """Tag `operation` as public, and add its explanations and example from `words`, its table in `public.toml`."""
    operation["tags"], operation["summary"] = ["public"], words["summary"]
    description = re.sub(r"\[(.+?)\]\(.+?\)", r"\1", words["description"])  # Its links lead into the manual.
    operation["description"] = f"{description} {operation['description']} Example: `{words['example']}`"
    parameters = {parameter["name"]: parameter for parameter in operation["parameters"]}
    for name, (kind, meaning) in words.get("parameters", {}).items():
        parameters.setdefault(name, {"name": name, "in": "query"}).update(schema={"type": kind}, description=meaning)
    operation["parameters"] = list(parameters.values())
    if "body" in words:
        request = operation["requestBody"]["content"]["application/json"]
        request["example"] = json.loads(words["body"])
        for name, meaning in words["fields"].items():
            request["schema"]["properties"][name]["description"] = meaning
    operation["responses"]["200"]["content"]["application/json"]["example"] = {"data": json.loads(words["answer"])}


def _request_schema(shape: type | None) -> dict[str, Any]:
    """Return the JSON schema of a request body of the dataclass `shape`; for None, that of any object."""
    if shape is None:
        return {"type": "object"}
    declared = fields_of(shape)
    properties: dict[str, Any] = {}
    for _, key, kind, default in declared:
        name = "object" if kind is dict else _PLAIN.get(kind, "array")
        properties[key] = {"type": [name, "null"] if default is None else name}
        if default is not MISSING:
            properties[key]["default"] = default
    required = [field.key for field in declared if field.default is MISSING]
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def _response_object(kind: str) -> dict[str, Any]:
    """Return the OpenAPI response object for an envelope whose data is of `kind`; for "", any object."""
    envelope = {
        "type": "object",
        "required": ["apiVersion", "kind", "generatedAt", "node", "warnings", "data"],
        "properties": {
            "kind": {"const": kind},
            "data": {"$ref": f"#/components/schemas/{kind}"},
        },
    }
    schema: dict[str, Any] = envelope if kind else {"type": "object"}
    return {"description": kind or "What the other node answers", "content": {"application/json": {"schema": schema}}}
