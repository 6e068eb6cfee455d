# SPDX-License-Identifier: Apache-2.0
"""Runs the services of a Compose file as a module, a *stack*. Start in `stack`, then `override` and `runner`."""
