# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror` on one of its two nodes. Start in `pair`."""
