# SPDX-License-Identifier: Apache-2.0
"""The slow tests in one run: all of them, those of a change (`changed`), or a shard (`durations`)."""

FOLDERS = ("servers", "lab", "browser", "metrics", "mirror", "checksum", "native", "sim", "packet", "released", "unit")
"""Those with the longest files come first, so that the run does not end waiting for one."""
