# SPDX-License-Identifier: Apache-2.0
"""A database on two servers: membership, module, registers and mirror in one simulator. Start in `history`.

**Shipped code that runs here**, on event loops in virtual time (`process`):

- the membership protocol with its views and leases, in `tests.sim.world`;
- farmd: the module's keeper, machine, rules and checks, the takeover machine with `modules.pair` and `copyseen`, the
  shares, the keeper of the tiebreaker, and what starts and watches the mirror's agent;
- the mirror's core and activity log, in `tests.sim.mirror`;
- the agent's answers to farmd, and its questions to the arbiter;
- the registers: both sides of `farmd.registers.majority`.

`placements` has three servers without a mirror: a module on all nodes or a single instance, behind the sync gate.

**Models:** the kernel's filter, disks, network, the mirror's data path, systemd with the application, and the store.

**Not here:** changes of the configuration, an engine that acts when its farmd stays away, full disks, two servers
without a tiebreaker.
"""
