# SPDX-License-Identifier: Apache-2.0
"""Backs the whole cluster up to one restic repository. Start in `setup`; `restore.cluster` is the way back.

Each mirror, each folder and the settings have snapshots of their own. Those of the settings come last, and name the
folders' snapshots, so a backup that was cut off does not count.
"""
