# SPDX-License-Identifier: Apache-2.0
"""Which nodes are alive, and which of them accepts a client's packets: the filter, and all that steers it."""
