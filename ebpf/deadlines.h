// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// The meter's deadlines as sets, with a bit for each. The kernel and user space both use this.
#ifndef FARM_DEADLINES_H
#define FARM_DEADLINES_H

#include "farm_abi.h"

enum deadline_set {
	ALL_DEADLINES = (1 << FARM_DEADLINES) - 1,
};

// Each deadline is twice the one before. So these are all bits up to the highest of the quotient.
static __always_inline __u32 deadlines_passed(__u32 waited_us)
{
	__u32 passed = waited_us / FARM_FIRST_DEADLINE_US;

	passed |= passed >> 1;
	passed |= passed >> 2;
	passed |= passed >> 4;
	return passed > ALL_DEADLINES ? ALL_DEADLINES : passed;
}

// Those that have passed in the last `recent_us` of a wait.
static __always_inline __u32 deadlines_passed_within(__u32 waited_us, __u64 recent_us)
{
	return deadlines_passed(waited_us) ^ (recent_us < waited_us ? deadlines_passed(waited_us - recent_us) : 0);
}

#endif
