# SPDX-License-Identifier: Apache-2.0
"""Raw frames: ARP, neighbour discovery, and probes of the network.

farmd limits the harm of forged frames, but only a switch can prevent them. Nodes answer the claims that they hear: a
frame sent to one neighbour misleads it until it asks again, and a host can hide its claim among more than 300 similar
frames a second. A node whose farmd is away neither answers claims nor moves to the spare virtual MAC. While a host
claims a node's own address, only the engines' datagrams fall back to broadcast.
"""
