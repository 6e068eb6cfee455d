# SPDX-License-Identifier: Apache-2.0
"""OCF resource agents. `calls` runs one, through `launch`; `application` starts and stops those of an application.

`shipped/` is the provider `farmd`, whose one agent is written in `hetzner`. `farmd.config.module.ocf` finds agents and
reads their meta-data, and `farmd.daemon.modules.agents` keeps a provider's route on the module's owner.
"""
