# SPDX-License-Identifier: Apache-2.0
"""The base of all controllers: events, routes, and the clients of the engine and of the peers."""
