# SPDX-License-Identifier: Apache-2.0
"""Checks tell if an application is healthy. Each kind has a file; `probe` is their interface, `kinds` their list.

A check says what it sees, and the module's rules decide. A probe that hangs or raises counts as bad, and never ends the
checking. It does not count if farmd lacked the processor, descriptors or memory for it, or for ten seconds while
systemd starts or stops the service. Hints from the kernel, such as the end of a process, cause a probe at once. The
kernel accepts connections while a database hangs, so `postgresql` and `mysql` wait for the database's own answer.
"""
