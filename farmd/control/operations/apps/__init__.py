# SPDX-License-Identifier: Apache-2.0
"""Deploys, rolls back and removes an application from a `farm-app.toml`. Start in `deploy`."""
