// SPDX-License-Identifier: Apache-2.0
// Preloaded into a data path: the Nth request for memory of a thread that serves the file system fails. N is the number
// in the file NO_MEMORY, which counts down; 0: none fails. A new thread of the data path counts, too, because
// it needs a stack.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *old, size_t size);

static int *left;

__attribute__((constructor)) static void start(void)
{
	int fd = open(getenv("NO_MEMORY"), O_RDWR | O_CLOEXEC);
	void *area = mmap(NULL, sizeof(*left), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);

	left = area == MAP_FAILED ? NULL : area;
}

static bool fails(void)
{
	char name[16] = "";

	if (!left || __atomic_load_n(left, __ATOMIC_RELAXED) <= 0)
		return false;
	prctl(PR_GET_NAME, name);
	return !strcmp(name, "mirror-fuse") && __atomic_fetch_sub(left, 1, __ATOMIC_RELAXED) == 1;
}

void *malloc(size_t size)
{
	return fails() ? NULL : __libc_malloc(size);
}

void *calloc(size_t count, size_t size)
{
	return fails() ? NULL : __libc_calloc(count, size);
}

void *realloc(void *old, size_t size)
{
	return fails() ? NULL : __libc_realloc(old, size);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *context)
{
	__typeof__(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
	Dl_info code;

	if (left && __atomic_load_n(left, __ATOMIC_RELAXED) > 0 && dladdr(run, &code) &&
	    strstr(code.dli_fname, "_mirrorfs") && __atomic_fetch_sub(left, 1, __ATOMIC_RELAXED) == 1)
		return EAGAIN;
	return create(thread, attributes, run, context);
}
