# SPDX-License-Identifier: Apache-2.0
"""VIPs, rules, networks and interfaces, and the hash that maps a client to a bucket."""
