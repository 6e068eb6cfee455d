// SPDX-License-Identifier: Apache-2.0
// Gives all programs of one lab server another wall clock: the seconds in /etc/lab-clock are added to the kernel's,
// which all servers share. libfaketime would also shift the clocks that leases run on, unless each process has its
// variable.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#define NEXT(name)                                                                                                     \
	static __typeof__(name) *next;                                                                                 \
	if (!next)                                                                                                     \
	next = dlsym(RTLD_NEXT, #name)

static const int64_t none;
static const volatile int64_t *ahead_s = &none;

__attribute__((constructor)) static void map_offset(void)
{
	int file = open("/etc/lab-clock", O_RDONLY | O_CLOEXEC);
	if (file < 0)
		return;
	void *page = mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
	if (page != MAP_FAILED)
		ahead_s = page;
	close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
	NEXT(clock_gettime);
	int result = next(clock, now);
	if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
		now->tv_sec += *ahead_s;
	return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone)
{
	struct timespec exact;
	int result = clock_gettime(CLOCK_REALTIME, &exact);
	TIMESPEC_TO_TIMEVAL(now, &exact);
	return result;
}

time_t time(time_t *now)
{
	struct timespec exact;
	clock_gettime(CLOCK_REALTIME, &exact);
	if (now)
		*now = exact.tv_sec;
	return exact.tv_sec;
}

// The kernel's stamps on heartbeats. By the true time, each would seem to have waited as long as this clock is ahead.
ssize_t recvmsg(int socket, struct msghdr *message, int flags)
{
	NEXT(recvmsg);
	ssize_t length = next(socket, message, flags);
	if (length < 0)
		return length;
	for (struct cmsghdr *part = CMSG_FIRSTHDR(message); part; part = CMSG_NXTHDR(message, part))
		if (part->cmsg_level == SOL_SOCKET && part->cmsg_type == SCM_TIMESTAMPNS)
			((struct timespec *)CMSG_DATA(part))->tv_sec += *ahead_s;
	return length;
}

// systemd's timers. Only a deadline on the wall clock lies between 2001 and 2096.
int timerfd_settime(int timer, int flags, const struct itimerspec *wanted, struct itimerspec *before)
{
	NEXT(timerfd_settime);
	struct itimerspec real = *wanted;
	if (flags & TFD_TIMER_ABSTIME && real.it_value.tv_sec > 1000000000 && real.it_value.tv_sec < 4000000000)
		real.it_value.tv_sec -= *ahead_s;
	return next(timer, flags, &real, before);
}
