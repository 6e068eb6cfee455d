# SPDX-License-Identifier: Apache-2.0
"""What the tests of mirrors build on: pairs of nodes, bad disks and wires, databases, and programs in C."""
