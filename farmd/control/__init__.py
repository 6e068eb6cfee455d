# SPDX-License-Identifier: Apache-2.0
"""What people and farmd do to a whole cluster: planned work, revisions, joining, accounts, and installing."""
