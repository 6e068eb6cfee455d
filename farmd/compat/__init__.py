# SPDX-License-Identifier: Apache-2.0
"""Code that exists only for older releases, one subject in each file.

Each piece names the newest release that needs it, and so does a branch that has to stay inside other code.
`git grep -i "release 80bd2e1d" farmd` lists all pieces of that release.

What talks to a running process can go when its release can no longer be upgraded from. What reads stored data stays.
"""
