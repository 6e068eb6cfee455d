# SPDX-License-Identifier: Apache-2.0
"""`farmctl doctor`: is this server, its interface and its switch fit for the farm? Works with farmd down.

Findings are values from pure functions (`host`, `link`, `farm`, `flood`) over facts; gathering those (`ask_*`) is thin
and changes nothing on the machine.

It is no part of farmd, because people need it most when farmd does not start. It loads the filter once, to hear the
kernel's opinion, and attaches nothing. Its test frames never come from the virtual MAC: one would end the flooding.
"""
