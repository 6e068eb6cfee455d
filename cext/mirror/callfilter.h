// SPDX-License-Identifier: Apache-2.0
// The seccomp filter of the receiver's cage (confine.c).
#ifndef FARM_MIRROR_CALLFILTER_H
#define FARM_MIRROR_CALLFILTER_H

#include "../parts.h"

// Limits this process, for good, to the system calls that a receiver needs. `copy` holds descriptors of the replicated
// directories. The process can open files by handle only through these, and cannot close or replace them. 0 or -errno.
int callfilter_install(const struct parts *copy);

#endif
