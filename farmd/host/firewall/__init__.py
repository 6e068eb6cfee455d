# SPDX-License-Identifier: Apache-2.0
"""This server's own firewall: which ports farmd needs, and how firewalld, ufw and nftables open them."""
