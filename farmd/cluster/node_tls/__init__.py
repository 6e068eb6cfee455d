# SPDX-License-Identifier: Apache-2.0
"""Connects the mirrors, shared paths and registers of different nodes by mutual TLS. Start in `keys`.

The certificate authority is derived from the cluster's key, so no keys are copied, and a removed server knows only old
ones. farmd checks the key files, because importing `cryptography` would slow each agent's start.
"""
