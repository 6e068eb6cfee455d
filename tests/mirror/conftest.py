# SPDX-License-Identifier: Apache-2.0
"""Where these tests keep their files."""

from tests.mirror.support.scratch import scratch, tmp_path

__all__ = ["scratch", "tmp_path"]
