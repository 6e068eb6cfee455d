# SPDX-License-Identifier: Apache-2.0
"""The state that a node keeps between two events."""
