# SPDX-License-Identifier: Apache-2.0
"""An alias of `farmd.base.errors`, for programs that were written for the first release."""

from farmd.base.errors import *  # noqa: F403
