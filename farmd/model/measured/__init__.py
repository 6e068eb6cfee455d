# SPDX-License-Identifier: Apache-2.0
"""The measurements of real traffic, by the filter and by the proxy."""
