# SPDX-License-Identifier: Apache-2.0
"""An alias of `farmd.base.errors`, for programs that were written for release a8d736c1."""

from farmd.base.errors import *  # noqa: F403
