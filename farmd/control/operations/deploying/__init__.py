# SPDX-License-Identifier: Apache-2.0
"""Takes files and secrets to all nodes, one after the other. Start in `deploy`."""
