# SPDX-License-Identifier: Apache-2.0
"""Applications: a `farm-app.toml` becomes modules, a shared path, a user and units. Start in `layout`."""
