# SPDX-License-Identifier: Apache-2.0
"""The recordings of earlier releases."""

from __future__ import annotations

import pytest

from tests.released import recordings


@pytest.fixture(scope="session", params=recordings.RECORDED)
def recorded(request, tmp_path_factory):
    return recordings.unpack(request.param, tmp_path_factory.mktemp("recorded"))
