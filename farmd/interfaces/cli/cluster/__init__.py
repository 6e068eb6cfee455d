# SPDX-License-Identifier: Apache-2.0
"""Commands that form a cluster or change it: members, configuration, users, upgrades."""
