# SPDX-License-Identifier: Apache-2.0
"""The cluster's list of blocked clients. Start in `ledger`; `farmd.daemon.network.clients.blocking` is its shell."""
