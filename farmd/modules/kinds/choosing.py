# SPDX-License-Identifier: Apache-2.0
"""The one place that asks which kind of module this is."""

from farmd.config.module.values import ModuleConfig
from farmd.modules.kinds.workload import Workload


def workload_of(module: ModuleConfig) -> Workload:
    """Return what `module` runs. A node imports the code only of those kinds that it has."""
    if module.compose:
        from farmd.modules.kinds.stack import StackWorkload

        return StackWorkload(module, module.compose)
    if module.libvirt:
        from farmd.modules.kinds.guest import GuestWorkload

        return GuestWorkload(module, module.libvirt.domain)
    if module.application:
        from farmd.modules.kinds.application import ApplicationWorkload

        return ApplicationWorkload(module, module.application.name)
    from farmd.modules.kinds.services import ServicesWorkload

    return ServicesWorkload(module)
