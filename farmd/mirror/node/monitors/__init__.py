# SPDX-License-Identifier: Apache-2.0
"""Watches for what the core cannot see: a hanging disk, a shutdown, stray programs.

A data path that is stopped by a signal is continued after 10 s, and a deadlocked one is killed after 60 s. One that
spins cannot be told from slow work: programs wait, and the module's checks fail. A directory that somebody unmounts is
bound again. The primary steps down if its mount is aborted or made read-only, if a guard mount is gone, or if its path
leads elsewhere.
"""
