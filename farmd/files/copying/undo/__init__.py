# SPDX-License-Identifier: Apache-2.0
"""Lets a directory tree return to an earlier state, by keeping what is overwritten in an *undo log*.

`log` decides what is kept, and `file` stores it. Whoever changes the tree asks a `keeper` first. `rollback` returns to
the *old state*: the tree as it was when the log began.
"""
