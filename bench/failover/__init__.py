# SPDX-License-Identifier: Apache-2.0
"""What clients notice of failures and planned changes."""
