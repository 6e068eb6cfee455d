# SPDX-License-Identifier: Apache-2.0
"""The replicated directory: mounted on the primary, guarded on the other node. Python's side of `cext/mirror`."""
