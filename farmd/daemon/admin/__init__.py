# SPDX-License-Identifier: Apache-2.0
"""What administrators ask for: users, upgrades, scheduled commands, stories, drills, support files."""
