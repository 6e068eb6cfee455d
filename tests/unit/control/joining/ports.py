# SPDX-License-Identifier: Apache-2.0
"""Ports as `farmctl init` takes them."""

from farmd.model.network.rules import ServicePorts


def ports(*texts):
    return [ServicePorts.parse(text) for text in texts]
