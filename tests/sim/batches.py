# SPDX-License-Identifier: Apache-2.0
"""Random runs come in batches of seeds."""

import pytest


def batches(count):
    """The batches' numbers. `make test` runs the first, `make test-long` all."""
    return [pytest.param(number, marks=[pytest.mark.long] if number else []) for number in range(count)]
