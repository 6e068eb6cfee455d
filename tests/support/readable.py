# SPDX-License-Identifier: Apache-2.0
"""Waits for a descriptor. `select.select` refuses numbers from 1024 on, which a worker of many tests reaches."""

import selectors


def readable(files, timeout_s=None):
    """Those of `files`, which are descriptors or have a `fileno`, that can be read within `timeout_s`."""
    with selectors.PollSelector() as selector:
        for file in files:
            selector.register(file, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_s)]
