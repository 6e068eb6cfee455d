# SPDX-License-Identifier: Apache-2.0
"""Reads and changes the network of this host by netlink and ioctl."""
