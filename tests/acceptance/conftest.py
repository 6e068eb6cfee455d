# SPDX-License-Identifier: Apache-2.0
"""`make acceptance`: the built package as its users meet it, judged by what clients get."""

from tests.servers.conftest import make_servers, module_servers, package  # noqa: F401 - fixtures
