# SPDX-License-Identifier: Apache-2.0
"""Sets this host up for its VIPs, and keeps it so."""
