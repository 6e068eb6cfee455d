# SPDX-License-Identifier: Apache-2.0
"""The recording of the previous release."""

from __future__ import annotations

import pytest

from tests.released import recordings


@pytest.fixture(scope="session")
def recorded(tmp_path_factory):
    return recordings.unpack(recordings.PREVIOUS, tmp_path_factory.mktemp("recorded"))
