# SPDX-License-Identifier: Apache-2.0
"""Starts and watches the mirrors' agents, and the server of the registers."""
