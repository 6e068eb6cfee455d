# SPDX-License-Identifier: Apache-2.0
"""What all controllers stand on: events, routes, and the clients of the engine and of the peers."""
