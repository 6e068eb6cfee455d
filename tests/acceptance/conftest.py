# SPDX-License-Identifier: Apache-2.0
"""`make acceptance`: the built package as its users meet it, judged by what clients get."""

from pathlib import Path

import pytest

from tests.servers.conftest import make_servers, module_servers, package  # noqa: F401 - fixtures

_BUSY_CLUSTERS = ("test_cluster", "test_django_page", "test_healing")
"""Three servers each, with a database and steady clients. Two such labs leave two slow cores no time for the work."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Each file stays in one worker of `--dist loadgroup`, and the busy clusters share one."""
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(pytest.mark.xdist_group("busy" if item.path.stem in _BUSY_CLUSTERS else item.path.stem))
