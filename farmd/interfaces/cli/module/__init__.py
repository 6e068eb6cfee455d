# SPDX-License-Identifier: Apache-2.0
"""The commands of `farmctl module` and `farmctl import`."""
