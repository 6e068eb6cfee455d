# SPDX-License-Identifier: Apache-2.0
"""The process farmd, and the only package that wires the others together. Start in `main` and `server`."""
