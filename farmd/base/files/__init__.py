# SPDX-License-Identifier: Apache-2.0
"""Files and mounts: durable writes, handles, links, and walks through trees."""
