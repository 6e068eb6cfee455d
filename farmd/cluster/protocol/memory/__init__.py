# SPDX-License-Identifier: Apache-2.0
"""What a node remembers between two events."""
