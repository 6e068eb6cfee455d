# SPDX-License-Identifier: Apache-2.0
"""Who may use the cluster: accounts, sessions, company sign-in, and the console's certificate."""
