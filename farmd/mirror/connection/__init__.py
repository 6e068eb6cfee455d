# SPDX-License-Identifier: Apache-2.0
"""Connects the two agents of a mirror. Node 2 calls node 1, and a greeting says what each connection is for."""
