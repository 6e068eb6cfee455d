# SPDX-License-Identifier: Apache-2.0
"""Runs the programs of checks and OCF agents outside farmd's sandbox, for the price of a fork.

`client` sends one of the `calls` to `service`, which is farm-checks.service. `process` carries out a run.
"""
