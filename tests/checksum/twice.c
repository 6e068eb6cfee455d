// SPDX-License-Identifier: Apache-2.0
// Preloaded: the system call CALL, which reads a directory, returns each name twice.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/syscall.h>

long syscall(long number, long fd, char *names, long room, long d, long e, long f)
{
	long (*real)(long, ...) = dlsym(RTLD_NEXT, "syscall");
	long got = real(number, fd, names, number == CALL ? (int)room / 2 : room, d, e, f);

	if (number != CALL || got <= 0)
		return got;
	memcpy(names + got, names, got);
	return 2 * got;
}
