# SPDX-License-Identifier: Apache-2.0
"""Datagrams between the engines: sockets, sessions, encryption."""
