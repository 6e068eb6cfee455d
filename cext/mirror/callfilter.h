// SPDX-License-Identifier: Apache-2.0
// The seccomp filter of the receiver's cage (confine.c).
#ifndef FARM_MIRROR_CALLFILTER_H
#define FARM_MIRROR_CALLFILTER_H

#include "../parts.h"

// From now on this process can make only the system calls that a receiver needs. It can open files by handle only
// through the descriptors of `copy`, and it cannot close or replace those. 0 or -errno.
int callfilter_install(const struct parts *copy);

#endif
