# SPDX-License-Identifier: Apache-2.0
"""farmd's part in planned work: the line of operations, upgrades, patches, drills, comparisons, new standbys.

A scheduled command is taken off the list before it runs, so that it never runs twice, and runs with the role of who
planned it. It is dropped if it is more than a quarter of an hour late.
"""
