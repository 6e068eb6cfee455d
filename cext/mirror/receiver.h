// SPDX-License-Identifier: Apache-2.0
// The secondary's receiver: checks the primary's frames, applies them in order below one directory, acknowledges them.
//
// This limits what a hostile primary can do: a name is one component, and a symlink is never followed; an inode must
// have been found or made by its name below the directory, on the same mount; data goes to regular files only.
#ifndef FARM_MIRROR_RECEIVER_H
#define FARM_MIRROR_RECEIVER_H

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include "../scoped.h"
#include "api.h"
#include "inode.h"
#include "pause.h"
#include "transport.h"
#include "wire.h"

#define FID_BUCKETS  65536
#define HELPERS	     2		 // threads that read and sync, besides the caller of threads_run()
#define MOST_SYNCS   64		 // if more fsyncs are queued, the reader does the oldest before it reads on
#define SYNC_LOCKS   64		 // see sync_in_turn() in syncs.c
#define INTAKE_BYTES (320 << 10) // small enough to stay in the CPU's cache
#define OPEN_FILES   65536	 // most inodes kept open; inode_open_limit() and fid_add() adjust this limit

struct bound_inode { // an inode that the primary may name by its number `fid`
	struct bound_inode *next;
	uint64_t fid;
	struct mirror_handle handle;
	uint32_t type; // S_IFMT
	int fd;	       // O_PATH or, if `writable`, for reading and writing; -1: opened by handle when needed
	bool writable;
	char *path; // only for a directory, and only if the mirror excludes names: see excluded_here() in apply.c
};

struct sync_job { // an fsync that must be done
	struct sync_job *next;
	uint64_t seq, fid;
	int fd;
	int op; // WIRE_SYNC or WIRE_SYNCFS
	bool data_only;
};

struct intake { // the part of the stream that is in memory
	char *buffer;
	size_t start, end; // received, but not applied yet
	size_t unacked;	   // payload bytes applied since acknowledge() ran, plus FRAME_COST for each frame
	bool ack_wanted;   // the primary waits for the ack of an applied frame; syncs do not count
};

struct receiver {
	const struct receiver_config *config;
	struct receiver_result *result;
	struct transport transport;
	int root;
	struct parts parts;
	struct bound_inode **table;
	int open_files, open_limit;
	struct intake intake;	 // only the thread that reads the stream uses it
	bool old_record_invalid; // invalidate_old_record() has succeeded; only the reading thread uses this
	_Atomic uint64_t
	    acked; // the primary was told that all up to this frame is applied; no other access depends on it
	pthread_mutex_t send_lock; // acks come from several threads
	atomic_uint acks_sent;	   // send_alive() stays quiet while this count rises; no other access depends on it
	pthread_t alive;	   // runs send_alive()
	pthread_mutex_t sync_locks[SYNC_LOCKS];
	atomic_int sync_error; // errno of a sync that has failed; `sync_locks` orders this among the syncs of one file
	// For threads.c and syncs.c, guarded by threads_lock:
	pthread_mutex_t threads_lock;
	pthread_cond_t threads_wake, end_wake; // `end_wake` wakes only the thread `alive`
	struct sync_job *jobs, **jobs_end;
	int job_count, idle; // `idle`: threads that wait for work
	bool reading, ended; // `reading`: no further thread may read the stream now. `ended`: it is over
	pthread_t helpers[HELPERS];
	int helper_count, helpers_ready, helper_error;
};

// fids.c
int fids_start(struct receiver *receiver);
void fids_free(struct receiver *receiver);
struct bound_inode *fid_find(struct receiver *receiver, uint64_t fid);
// Gives the inode of `fd` a fid. Takes `fd` over. `writable`: it is open for reading and writing.
int fid_add(struct receiver *receiver, uint64_t fid, int part, int fd, bool writable);
void fid_drop(struct receiver *receiver, uint64_t fid);
void fid_close(struct receiver *receiver, struct bound_inode *inode); // from now on it is opened by its handle
// Returns a descriptor for one operation, or -errno. fid_put() gives it back.
int fid_get(struct receiver *receiver, struct bound_inode *inode);
// Returns a descriptor as fid_get() does, but open for reading and writing. -EINVAL unless the inode is a regular file.
int fid_get_data(struct receiver *receiver, struct bound_inode *inode);
void fid_put(struct bound_inode *inode, int fd);

// acks.c
int send_ack(struct receiver *receiver, int kind, uint64_t seq, int op, int code);
// Notes that the primary was told that everything up to `seq` is applied.
void note_acked(struct receiver *receiver, uint64_t seq);

// syncs.c
// Call this when the disk has failed, before the primary is told. It notes durably that the next resync must read this
// copy from the disk, past the page cache. The kernel reports a failed write only once, and then shows the lost data
// from that cache.
void distrust_replica(const struct receiver *receiver);
// The file "before" holds this node's record from before the resync (`ReplicaSnapshot.before`). While that record is
// there, the agent takes the replica for unchanged. So call this before each change to the replica: it empties the file
// durably, once for each stream. 0 or -errno; after an error the change must not be made.
int invalidate_old_record(struct receiver *receiver);
// Queues an fsync that came in the stream. Skips the fsync if the primary does not wait for it and a queued fsync
// covers it. Takes `fd` over.
int sync_later(struct receiver *receiver, const struct frame *frame, int fd);
struct sync_job *sync_next(struct receiver *receiver); // threads_lock held; the queue must not be empty
// Does the sync, tells the primary the result, and frees the job.
void sync_finish(struct receiver *receiver, struct sync_job *job);
// Does the oldest fsync if the queue is too long. Returns whether it did.
bool sync_if_behind(struct receiver *receiver);

// apply.c: 0 or -errno
int apply_frame(struct receiver *receiver, const struct frame *frame, const char *payload);

// intake.c
int receiver_fail(struct receiver *receiver, int code, const char *why); // returns -code
// Applies what has arrived, or waits a little for more. False: the stream is over.
bool receiver_take_in(struct receiver *receiver);

// pause.c
// Waits until no pause lasts, then calls `apply` and returns its result. Frames may be applied only inside `apply`.
int apply_when_unpaused(struct receiver *receiver, int (*apply)(struct receiver *, struct intake *));
// Calls `wait` from inside `apply`, and lets a pause begin meanwhile. Returns its result when that pause is over.
bool wait_pausable(struct receiver *receiver, bool (*wait)(struct receiver *));

// threads.c
int threads_start(struct receiver *receiver);
// Receives until the stream ends.
void threads_run(struct receiver *receiver);
void threads_end(struct receiver *receiver);

#endif
