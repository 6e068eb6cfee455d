# SPDX-License-Identifier: Apache-2.0
"""Takes VIPs over from keepalived and LVS, and rehearses their failover. Start in `from_keepalived`."""
