// SPDX-License-Identifier: Apache-2.0
// Gives back at the end of a block what the block took, whichever way the block ends.
//
//   HOLD_LOCK(&fs->stream_lock);	holds the mutex from here on
//   HOLD_WRITE_LOCK(&fs->changes_lock);	holds the read-write lock, alone
//   HOLD_READ_LOCK(stripe);		holds it together with other readers
//   LEAVE_LOCK(&pool->lock);		unlocks a mutex that is held, and locks it again at the end of the block
//   AUTO_CLOSE int fd = ...;		closes it unless it is negative; errno stays
//   AUTO_FREE char *copy = ...;	frees it
//
// To release a lock before its function ends, put it into a block of its own. No other file unlocks by hand.
#ifndef FARM_SCOPED_H
#define FARM_SCOPED_H

#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

static inline pthread_mutex_t *scoped_lock(pthread_mutex_t *mutex)
{
	pthread_mutex_lock(mutex);
	return mutex;
}

static inline void scoped_unlock(pthread_mutex_t **mutex)
{
	pthread_mutex_unlock(*mutex);
}

static inline pthread_mutex_t *scoped_leave(pthread_mutex_t *mutex)
{
	pthread_mutex_unlock(mutex);
	return mutex;
}

static inline void scoped_lock_again(pthread_mutex_t **mutex)
{
	pthread_mutex_lock(*mutex);
}

static inline pthread_rwlock_t *scoped_write_lock(pthread_rwlock_t *lock)
{
	pthread_rwlock_wrlock(lock);
	return lock;
}

static inline pthread_rwlock_t *scoped_read_lock(pthread_rwlock_t *lock)
{
	pthread_rwlock_rdlock(lock);
	return lock;
}

static inline void scoped_rw_unlock(pthread_rwlock_t **lock)
{
	pthread_rwlock_unlock(*lock);
}

static inline void scoped_close(const int *fd)
{
	int code = errno;

	if (*fd >= 0)
		close(*fd);
	errno = code;
}

static inline void scoped_free(void *pointer)
{
	free(*(void **)pointer);
}

#define SCOPED_JOIN(name, line) name##line
#define SCOPED_NAME(name, line) SCOPED_JOIN(name, line)
#define HOLD_LOCK(mutex)                                                                                               \
	pthread_mutex_t *SCOPED_NAME(held_, __LINE__) __attribute__((cleanup(scoped_unlock), unused)) =                \
	    scoped_lock(mutex)
#define LEAVE_LOCK(mutex)                                                                                              \
	pthread_mutex_t *SCOPED_NAME(left_, __LINE__) __attribute__((cleanup(scoped_lock_again), unused)) =            \
	    scoped_leave(mutex)
#define HOLD_WRITE_LOCK(lock)                                                                                          \
	pthread_rwlock_t *SCOPED_NAME(held_, __LINE__) __attribute__((cleanup(scoped_rw_unlock), unused)) =            \
	    scoped_write_lock(lock)
#define HOLD_READ_LOCK(lock)                                                                                           \
	pthread_rwlock_t *SCOPED_NAME(held_, __LINE__) __attribute__((cleanup(scoped_rw_unlock), unused)) =            \
	    scoped_read_lock(lock)
#define AUTO_CLOSE __attribute__((cleanup(scoped_close)))
#define AUTO_FREE  __attribute__((cleanup(scoped_free)))

#endif
