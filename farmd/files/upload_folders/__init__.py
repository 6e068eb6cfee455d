# SPDX-License-Identifier: Apache-2.0
"""Upload folders: plain folders that every node writes, and that Syncthing keeps equal. Start in `agent`."""
