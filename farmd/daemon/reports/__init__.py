# SPDX-License-Identifier: Apache-2.0
"""What farmd tells people: the verdict, notes, stories of failovers, charts, the support file."""
