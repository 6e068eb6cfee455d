# SPDX-License-Identifier: Apache-2.0
"""A node's versions on its disk, and the ways into and out of them. Start in `store`."""
