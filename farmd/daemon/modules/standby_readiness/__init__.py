# SPDX-License-Identifier: Apache-2.0
"""Whether a standby, or a spare, could take a module over. Start in `readiness`."""
