# SPDX-License-Identifier: Apache-2.0
"""A libvirt guest as a module: its definition, disks and saved memory, and the process that owns it. Start in `runner`.

The functions raise OSError.
"""
