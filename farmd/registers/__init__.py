# SPDX-License-Identifier: Apache-2.0
"""Registers: small values that are changed by compare-and-swap. They decide which server's copy counts.

`majority` keeps registers on the disks of the farm's voters. `voters` sends the questions, and `server` answers them on
each voter. `store` defines the interface of all stores. `opening` opens a store outside of the cluster: `files`, or
`objects` or `etcd`, which ask through `web`.
"""
