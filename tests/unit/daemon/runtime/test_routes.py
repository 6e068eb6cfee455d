# SPDX-License-Identifier: Apache-2.0
"""A handler's signature declares its request."""

import json
from unittest.mock import AsyncMock, Mock

import pytest
from starlette.requests import Request

from farmd.base.findings.catalogue.api import NO_SUCH_FIELD, VALUE_MISSING, WRONG_TYPE
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.modules import routes as module_routes
from farmd.daemon.runtime.routes import ApiRoute, fields_of
from tests.raising import raises_kind


def request_with(body, **path):
    scope = {"type": "http", "headers": [(b"content-type", b"application/json")], "path_params": path}
    return Request(scope, AsyncMock(return_value={"type": "http.request", "body": json.dumps(body).encode()}))


async def weigh(request: Request, member: str, *, group: str | None = None, weight: int, with_: str = ""):
    return request, member, group, weight, with_


ROUTE = ApiRoute("/v1/members/{member}/weight", "Operation", weigh, "POST")


async def test_a_handler_gets_the_request_its_path_and_its_fields():
    request = request_with({"weight": 5, "with": "node3"}, member="node2")

    assert await ROUTE.call(request) == (request, "node2", None, 5, "node3")


@pytest.mark.parametrize(
    ("body", "kind"),
    [({}, VALUE_MISSING), ({"weight": True}, WRONG_TYPE), ({"weight": 5, "member": "node1"}, NO_SUCH_FIELD)],
)
async def test_a_body_that_does_not_fit_the_signature_is_refused(body, kind):
    with raises_kind(kind):
        await ROUTE.call(request_with(body, member="node2"))


@pytest.mark.parametrize(("verb", "option"), [("stop", "alone"), ("stop", "repair"), ("start", "force")])
async def test_a_mirror_takes_only_the_options_of_that_command(tmp_path, verb, option):
    mirrors = Mirrors(tmp_path, Mock(), Mock())
    mirrors.names = lambda: ["db"]
    with raises_kind(NO_SUCH_FIELD):
        await mirrors.routes[-1].call(request_with({option: True}, name="db", verb=verb))


def test_the_fields_of_all_module_routes_are_plain_json():
    for route in module_routes.paths(Mock(), Mock(), Mock()):
        for field in fields_of(route.body) if route.body else ():
            assert field.kind in (bool, int, str, list)
