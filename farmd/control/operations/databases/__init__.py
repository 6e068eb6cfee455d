# SPDX-License-Identifier: Apache-2.0
"""An application's databases: their `servers`, its `logins`, a new `password`, and `replacing` the data."""
