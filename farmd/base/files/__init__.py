# SPDX-License-Identifier: Apache-2.0
"""Files and mounts: durable writes, handles, links, and walks through trees.

After a crash, `durable` and `slots` leave the old value or the new one, whole. `durable` needs free room; `slots` does
not, so a voter can write its promise on a full disk. `walk` replaces os.walk, which fails on folders nested 1,000 deep.
Commands open the paths that people name through `user_tree`.
"""
