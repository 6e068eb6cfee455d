# SPDX-License-Identifier: Apache-2.0
"""`farmctl`: asks a node's farmd over its local API and shows the answer. Slow imports wait until needed.

stdout carries only data; warnings and errors go to stderr. An exit code never gets a new meaning. Everyday commands
bypass Typer, whose import takes longer than they do (`main`).
"""
