# SPDX-License-Identifier: Apache-2.0
"""The traffic figures that `top`, `status`, the console and the metrics show. Pure.

On each node, `ledger` keeps what the meter has counted; `daemon/network/clients/traffic` is its shell. Whoever shows
figures asks the nodes, and adds their answers up with `rates` and `history`.
"""
