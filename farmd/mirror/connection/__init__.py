# SPDX-License-Identifier: Apache-2.0
"""Connects the two nodes of a mirror: certificates, TLS, and a greeting that says what each connection is for.

Node 2 calls node 1. The mirrors of modules derive their authority from the cluster's key, so no keys are copied, and a
removed server knows only old ones. farmd checks the key files, because importing `cryptography` would slow each agent's
start.
"""
