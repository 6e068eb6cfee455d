# SPDX-License-Identifier: Apache-2.0
"""Which node runs a module, and when another takes it over. Pure, but for `standby`."""
