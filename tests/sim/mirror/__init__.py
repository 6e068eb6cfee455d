# SPDX-License-Identifier: Apache-2.0
"""A model of a mirror: two nodes with the shipped core, activity log and resync, over simulated disks and a network.

Start in `storm`, which draws what happens. `world` has the nodes, the network and the arbiter. `ledger` checks the
promises. `fromlog` runs the shipped resync from the log, on real files that `files` keeps equal to the simulated disks.
"""
