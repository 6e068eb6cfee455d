// SPDX-License-Identifier: Apache-2.0
// The primary's data path: a FUSE file system over the backing directory, and the stream of its changes to the peer.
//
// Order: the kernel holds an operation's inode locks until the data path replies, and the data path replies only after
// the operation's frames are in the stream. So the stream has the order of the local changes wherever that matters.
// The kernel's locks are not enough in four cases, so the data path has locks of its own:
// - copy_file_range reads a file to which others may be writing: see inode_stripe().
// - Asynchronous O_DIRECT writes may overlap: see begin_writing().
// - An O_TMPFILE file inherits from a directory that others may be changing: see make_nameless().
// - Frames need the names of other inodes, so `stream_lock` guards inode->parent and inode->name. These two fields
//   show the names that the peer has after the last frame; the disk may already have newer names.
//
// An atomic field *orders* other accesses if a thread that loads it relies on what another thread did before storing
// it. The field's comment then names those accesses. Any other atomic field is only a number, and "orders nothing".
#ifndef FARM_MIRROR_DATAPATH_H
#define FARM_MIRROR_DATAPATH_H

#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <time.h>
#include <linux/fuse.h>
#include "../scoped.h"
#include "../steady.h"
#include "api.h"
#include "inode.h"
#include "transport.h"
#include "wire.h"
#include "extents.h"

#define MAX_WRITE	     (1 << 20)
#define REQUEST_BUFFER_BYTES (MAX_WRITE + 65536)
#define MAX_WORKERS	     64
#define STRIPES		     256
#define EVENT_RING	     16384
#define MAX_SIZE	     ((1ull << 44) - 4096) // largest file, as on ext4: so both nodes' file systems can hold it

#define INODE_BUCKET_BITS 18
#define INODE_BUCKETS	  (1 << INODE_BUCKET_BITS)
#define NAME_BUCKETS	  (1 << 17)

struct reported { // what events have reported of one inode
	bool attributes, whole_file;
	struct extent_set extents;
};

struct inode {
	struct inode *next; // in its hash chain
	struct inode *parent;
	char *name;		 // the name in `parent` by which the peer can find the inode; NULL: none is known
	struct inode *name_next; // in its hash chain of names
	struct inode *bind_next; // the child to bind after this inode; valid only while stream_bind() runs
	struct inode *times_next, **times_at; // in the list of inodes whose time must be sent
	uint64_t lookups;		      // look-ups that the kernel has not forgotten yet
	uint64_t refs;			      // references from children and from the list of times; under stream_lock
	uint64_t fid;			      // the inode's number in frames
	uint64_t bound;			      // id of the stream in which the peer knows `fid`
	uint64_t ino;			      // as programs see it
	struct mirror_handle handle;
	// A descriptor that stays open; O_PATH unless `is_open`. -1: the inode is opened by handle when needed. Once
	// adopt() has set it, the descriptor's number never changes.
	atomic_int kept_fd;
	atomic_int uses; // how often inode_open() opened the file; after many times it stays open. Orders nothing
	// `kept_fd` can read and write. inode_open() stores this flag after `kept_fd`, and loads it before `kept_fd`.
	atomic_bool is_open;
	_Atomic uint32_t mode;	 // for clear_setid_bits(). The kernel serialises changes of an inode's mode
	atomic_bool times_dirty; // in the list of times. Cleared before the time is read: see unlist()
	// The file is new and has no security.capability, so do_getxattr() can answer the kernel's question before a
	// write without a system call. It is set before the kernel learns of the inode, and cleared before an attribute
	// changes. do_getxattr() loads it; no other access depends on it.
	atomic_bool has_no_capability;
	bool excluded;		     // not replicated. For hard links, see find() in inodes.c
	bool names_reported;	     // the directory's names are reported. dirty.c explains the events
	struct reported reported[2]; // what else was reported: [0] by fine events, [1] by coarse events
	bool measured;		     // measure_file() has set `large`
	bool large;		     // the coarse event of the file's directory does not cover the file
	uint64_t reported_round;     // `names_reported` and `reported` count only if this is fs->report_round
};

// A frame that the peer has not acknowledged, or a change that waits until it is decided how to go on without the peer.
struct pending {
	struct pending *next;
	struct op *op; // the operation whose reply waits for this frame, or NULL. It contains this struct
	uint64_t seq;
	uint64_t since_ns;   // when the frame was queued; in `syncs`: when the peer said that it has the frame
	uint64_t checkpoint; // in a checkpoint's frame: number of the last event that it covers; else 0
	uint32_t bytes;	     // of the frame with its header: its share of fs->lag_bytes
	bool durable;	     // done only when the peer's disk has it
};

struct worker;

// A request of the kernel whose reply waits for the local file system, and perhaps for the peer.
struct op {
	struct pending pending; // inside the op, so that waiting needs no allocation, which could fail
	uint64_t unique;	// the kernel's number of the request
	int device;
	// How many steps the reply still waits for. The thread that lowers it to 0 replies, and sees what the other
	// threads have written.
	atomic_int steps_left;
	atomic_int error;    // -errno of the first step that failed. Stored before that step lowers `steps_left`
	struct inode *entry; // the inode in the reply; if the op or its reply fails, op_done() uncounts its look-up
	uint64_t started_ns;
	_Atomic uint64_t synced_here_ns; // when this node's disk ended the sync; 0: not yet. Orders nothing
	// A last step of a change, or NULL. change_run() calls it without changes_lock, so that a freeze need not wait
	// for it. 0 or -errno.
	int (*last_step)(struct worker *worker, struct op *op);
	bool sync;     // the stats count it as a sync, not as a change
	uint32_t size; // bytes used in `reply`
	char reply[sizeof(struct fuse_entry_out) + sizeof(struct fuse_open_out)];
};

struct chunk { // bytes of frames that are not sent yet
	struct chunk *next;
	size_t room, size, done; // bytes of `data`: allocated, filled, sent
	char data[];
};

struct writing { // a range that a worker is writing to the local file and sending to the peer
	struct writing *next;
	const struct inode *inode;
	uint64_t offset, end;
};

struct event_ring {
	pthread_mutex_t lock;
	int fd;		     // an eventfd that wakes Python
	pthread_cond_t wake; // events were taken or confirmed, or the ring was closed
	// `head` and `tail` count the slots filled and taken. `number` is that of the newest event. Python has
	// confirmed all events up to `confirmed`.
	uint64_t head, tail, number, confirmed;
	uint64_t last_to_confirm; // number of the last event that must be confirmed
	bool closed;
	struct mirror_event *slots;
};

struct mirror {
	struct mirror_config config;
	char *mount_point;
	char *patterns; // a copy of config.excluded; "" if there is none
	int root_fd, device, workers;
	int devices[MAX_WORKERS]; // each worker's own descriptor of the mount
	struct parts parts;
	uint64_t mount_id; // identifies this mount, so that no other mount at the same path is unmounted
	pthread_t threads[MAX_WORKERS], sender, ack_thread, clock;
	// The mount is ending, and no change may begin. refuse_if_stopping() reads this with changes_lock held.
	atomic_bool stopping;
	// The workers and peer_clock() must end. Set before the signal that interrupts a worker's read().
	atomic_bool threads_must_end;
	atomic_bool synced; // sync_here() has synced all that was written before the mount. Set after that sync
	atomic_int alive;   // counts the workers that run; orders nothing
	sem_t worker_ready; // a new worker posts this when it has set `worker_error`
	int worker_error;   // 0, or the -errno for which the newest worker cannot serve

	pthread_mutex_t inodes_lock; // guards `table`, `inode_count` and each inode's `lookups`
	struct inode *root, **table;
	uint64_t inode_count, next_fid;
	uint64_t named;			   // inodes with a name; under stream_lock
	atomic_int open_paths;		   // inodes that keep a descriptor; compared with a soft limit, orders nothing
	int open_limit;			   // the soft limit for `open_paths`: see OPEN_PATHS in inodes.c
	pthread_rwlock_t stripes[STRIPES]; // see inode_stripe()
	pthread_mutex_t writings_lock;	   // guards `writings`
	pthread_cond_t writings_wake;
	struct writing *writings;
	// Each change holds this for reading, from its event until its frame is sent. So no change is under way while a
	// thread holds it for writing.
	pthread_rwlock_t changes_lock;

	// Guards the fields below, except the atomics, `ack_bytes`, `ack_have` and `events`.
	// After a stream has ended, close_stream() uses `transport`, `sender_on` and `ack_thread_on` without this lock.
	pthread_mutex_t stream_lock;
	// These wake peer_sender(), mirror_await_acks(), and the changes that wait for a thaw.
	pthread_cond_t stream_wake, idle_wake, thaw_wake;
	bool frozen;	    // no change begins: see mirror_freeze
	uint64_t frozen_ns; // since when
	uint64_t stall_ns;  // see mirror_limit_stall
	int state, ack_mode;
	struct transport transport;
	char ack_bytes[256 * sizeof(struct ack)];
	size_t ack_have;							 // bytes in `ack_bytes`
	_Atomic uint64_t changes_answered, changes_ns, syncs_answered, syncs_ns; // for the stats; they order nothing

	_Atomic uint64_t disk_reported_ns; // when an event last said that this node's disk fails; orders nothing
	uint64_t stream_id;		   // a random number, new for each stream
	uint64_t epoch;			// of this node's generation: the peer refuses the frames of an earlier primary
	uint64_t seq;			// number of the last frame that was sent or queued
	uint64_t lag_bytes, lag_frames; // sent or queued, and not acknowledged yet
	uint64_t pinged_ns, heard_ns;	// time of the last periodic ping, and of the peer's last answer
	uint64_t progress_ns;		// time of the peer's last answer other than ACK_ALIVE
	bool slow;			// the peer has used up half of `peer_ms` or `stall_ns`
	bool full;			// the peer's disk is full, and an event said so
	uint64_t full_since_ns;		// when the peer first reported its full disk during this wait for room
	uint64_t full_heard_ns;		// when it last did; it repeats that several times a second
	bool sender_on, ack_thread_on;	// the thread was started, and is not joined yet
	struct chunk *queue, *queue_last;
	// Frames that the peer has not applied, and changes that wait for a decision.
	struct pending *first_pending, **pending_end;
	struct pending *syncs;	   // frames that the peer has applied, but not yet synced to its disk
	struct inode *times;	   // inodes whose modification times must be sent, oldest first
	struct inode **times_end;  // the last link of `times`
	size_t times_count;	   // the length of `times`
	uint64_t report_round;	   // rises whenever the data path must report all extents again (dirty.c)
	struct inode **names;	   // hash table for tree_find
	struct mirror_stats stats; // `requests` grows atomically, without the lock, and orders nothing

	struct event_ring events;
};

struct worker {
	struct mirror *fs;
	int device;
	char *memory;	    // the request is read into this, so that the data of a write begins on a page
	char *reply_buffer; // where a reply is built, behind the names in the request
	struct fuse_in_header *in;
	const char *body; // after the header
};

// The declarations below are grouped by file. Each file calls only the files listed before it.

// event.c
int events_start(struct event_ring *ring);
void events_free(struct event_ring *ring);
uint64_t event_put(struct mirror *fs, const struct mirror_event *event); // returns the event's number
// Reports an event that has only a kind, a code and a text.
void event_say(struct mirror *fs, int kind, int code, const char *text);
// Tells Python that this node's disk fails if a sync has ended with any `error`. Returns `error`.
int event_after_sync(struct mirror *fs, int error);
// Tells Python, at most once a second, that this node's disk fails if a read, a look-up or a change has ended with EIO
// or EROFS. Returns `error`.
int event_after_io(struct mirror *fs, int error);
// Waits for room in the ring, so that the events of the caller's change are not lost.
void event_wait_room(struct event_ring *ring);
// Waits until Python has confirmed that event `number` is durable in the activity log. Both waits also end when
// mirror_free() closes the ring.
void event_wait(struct event_ring *ring, uint64_t number);

// exclude.c
// Returns whether a pattern matches `name` in `parent`. Does not look at `parent->excluded`.
bool excluded_name(struct mirror *fs, struct inode *parent, const char *name);
// Returns whether a pattern names a path below `name`. If so, a move from or to `name` would change what is excluded.
bool excluded_below(struct mirror *fs, struct inode *parent, const char *name);

// tree.c: names as of the last frame in the stream. stream_lock held.
struct inode *tree_find(struct mirror *fs, struct inode *parent, const char *name);
// Replaces the inode's name. Another inode that has this name loses it.
void tree_name(struct mirror *fs, struct inode *inode, struct inode *parent, const char *name);
void tree_unname(struct mirror *fs, struct inode *inode);

// stream.c
enum wait_for { // which changes wait for the peer's answer; must_wait() says in which mode
	WAIT_NOTHING,
	WAIT_WRITE,
	WAIT_IF_BEHIND, // names and attributes: only while the peer is too far behind
	WAIT_RENAME,
	WAIT_SYNC
};
struct change {
	struct frame frame;
	const char *name, *second; // `second`: the new name of a rename, or the target of a symlink
	const void *data;
	size_t data_len;
	struct inode *inode; // frame.fid
	struct inode *other; // frame.other
	bool makes;	     // this frame makes `other`
	struct op *op;
	enum wait_for wait;
	uint64_t checkpoint; // as in struct pending
};
// Sends the change if there is a peer and the inode is not excluded. May delay the reply of `change->op`, or fail it.
void stream_change(struct mirror *fs, struct change *change);
// Returns whether the peer cannot be told about this file: the file has no known name, and the peer has not learned its
// fid. False for an excluded file, and while no peer is attached.
bool stream_lacks(struct mirror *fs, const struct inode *inode);
// The caller of the remaining functions of stream.c must hold stream_lock.
void stream_change_locked(struct mirror *fs, struct change *change);
// Sends the inode's fid with its directory and name, unless the peer knows that fid already. Call this before sending a
// frame that takes the name away.
void stream_bind(struct mirror *fs, struct inode *inode);
void stream_unbind(struct mirror *fs, struct inode *inode); // lets the peer forget the fid
void stream_ping(struct mirror *fs);
void stream_push(struct mirror *fs); // sends from the queue what the socket takes
void stream_drop_queue(struct mirror *fs);
bool stream_idle(struct mirror *fs); // the peer has acknowledged everything
// Ends the stream: changes wait until it is decided how to go on without the peer. `why` is a text for people.
// The agent acts on only one such text: "detached", from mirror_detach().
void drop_peer(struct mirror *fs, int code, const char *why);

// inodes.c
// These two convert between an inode and its FUSE node id.
struct inode *inode_of(struct mirror *fs, uint64_t id);
uint64_t inode_id(const struct mirror *fs, const struct inode *inode);
// Returns the inode number that programs see: `ino`, made distinct for each directory of the mirror (../parts.h).
uint64_t inode_ino(int part, uint64_t ino);
// Returns the inode's *stripe*: one of 256 locks that all inodes share. It gives the frames of two conflicting
// operations the order in which this node carried the operations out. Held for reading by: a write, the removal of the
// file's name, and O_TMPFILE (which takes its directory's stripe). Held for writing by: copy_file_range, fallocate,
// setattr, and changes of extended attributes.
pthread_rwlock_t *inode_stripe(struct mirror *fs, const struct inode *inode);
// Finds or makes the inode of `fd`, which is `name` in `parent`. `name` is NULL if the inode has none; `parent` is
// always needed. Adds 1 to the inode's `lookups`. The caller must name the inode in a reply to the kernel, or call
// inode_forget().
int inode_from_fd(struct mirror *fs, struct inode *parent, const char *name, int fd, struct stat *st,
		  struct inode **out);
// Does as inode_from_fd() for an O_PATH descriptor, and takes the descriptor over.
int inode_take_path_fd(struct mirror *fs, struct inode *parent, const char *name, int fd, struct stat *st,
		       struct inode **out);
// Subtracts `forgotten` from the inode's count of look-ups. Returns the new count.
uint64_t inode_subtract_lookups(struct mirror *fs, struct inode *inode, uint64_t forgotten);
// Frees the inode if neither the kernel nor the data path uses it any more, then its parents likewise. stream_lock
// held.
void inode_retire(struct mirror *fs, struct inode *inode);
// Returns a descriptor of the inode for one operation, or -errno. inode_put() gives it back.
int inode_get(struct mirror *fs, struct inode *inode);
// Returns a descriptor for reading the file, and with `writes` also for writing it; or -errno. See inode_put().
int inode_open(struct mirror *fs, struct inode *inode, bool writes);
void inode_put(struct inode *inode, int fd);
// Keeps an inode open that is about to lose a name. That may be its last name, and programs may have it open.
void inode_keep_open(struct mirror *fs, struct inode *inode);
// Keeps an inode open that never had a name. Takes `fd` over. `fd` must be open for reading and writing.
void inode_keep_open_by(struct mirror *fs, struct inode *inode, int fd);
int inodes_start(struct mirror *fs);
void inodes_free(struct mirror *fs);

// times.c: modification times are sent at fsync and once a second
void times_note(struct mirror *fs, struct inode *inode); // lists the inode, if the peer needs its time
void times_send(struct mirror *fs, struct inode *inode); // only if the inode is listed
// Sends the times of all inodes that are listed when the call begins.
void times_send_all(struct mirror *fs);
// The kernel has forgotten `count` look-ups of the inode. If none is left, this sends the inode's time, and frees the
// inode unless a child still refers to it.
void inode_forget(struct mirror *fs, struct inode *inode, uint64_t count);

// op.c
struct op *op_new(struct worker *worker); // the caller must call op_done() once. NULL: no memory
// Marks one step for which the reply waits as done, or as failed with `error`. The last call replies and frees the op.
void op_done(struct mirror *fs, struct op *op, int error);
void reply(struct worker *worker, int error, const void *data, size_t size);

// dirty.c: reports what a change may touch, and waits until the activity log has that.
// Each returns 0, or -ESHUTDOWN if the mirror stops: then the change must not be made, and all later calls fail, too.
// The caller holds changes_lock for reading, and must not hold stream_lock.
int dirty_report(struct mirror *fs, int kind, struct inode *inode, uint64_t offset, uint64_t length);
// Reports that `name` is about to be created, removed, or given to another file. `deep`: it names a directory before or
// after the change.
int dirty_name(struct mirror *fs, struct inode *dir, const char *name, bool deep);
int dirty_link(struct mirror *fs, struct inode *dir, const char *name, struct inode *inode);
// These two also fail if they cannot look at a file that loses a name: they would not know what to report.
int dirty_remove(struct mirror *fs, struct inode *dir, const char *name, bool is_directory);
int dirty_move(struct mirror *fs, struct inode *from, const char *name, struct inode *to, const char *new_name);

// changes.c
// Makes a change in the backing directory, sends its frames, and puts the reply into `op`. 0 or -errno.
typedef int change_maker(struct worker *worker, struct inode *inode, struct op *op, void *context);

struct change_plan {
	int kind; // this field and the next three say what the change may touch: see dirty_report()
	struct inode *inode;
	uint64_t offset, length;
	change_maker *make;
	void *context;
};

// Waits while changes are frozen, and until the activity log names what the change may touch. Then calls plan->make.
// The kernel gets a reply in any case. False: the change was refused, and plan->make was not called.
bool change_run(struct worker *worker, const struct change_plan *plan);
// Calls change_run() for a change of names in the request's directory.
void change_names(struct worker *worker, change_maker *make, void *context);

// peer.c
void *peer_sender(void *fs); // thread of one stream: sends the queue
void *peer_acks(void *fs);   // thread of one stream: reads acknowledgements
void *peer_clock(void *fs);  // thread of the mount: pings, drops a silent, slow or full peer, sends times
struct pending *peer_take_pending(struct mirror *fs); // empties `syncs` and `first_pending`. stream_lock held
// Calls op_done() for the list's operations, and frees its other items. The caller must not hold stream_lock.
void peer_finish(struct mirror *fs, struct pending *list, int error);

// names.c
#define FOREVER_S (365ull * 24 * 3600) // how long the kernel may cache names and attributes
// Looks a name up as for the kernel: the caller must call inode_forget(fs, inode, 1) some time.
int names_look_up(struct mirror *fs, struct inode *parent, const char *name, struct stat *st, struct inode **inode);
void fill_attr(struct fuse_attr *attr, const struct stat *st);
void fill_entry(struct mirror *fs, struct fuse_entry_out *out, struct inode *inode, const struct stat *st);

// files.c
// Opens the file and calls change_run(), for a change of the file's data. `make` gets a pointer to the descriptor as
// its context, and must give the descriptor to inode_put().
void change_data(struct worker *worker, struct inode *inode, uint64_t offset, uint64_t length, change_maker *make);
// Clears set-user-ID and set-group-ID bits here and at the peer, as the kernel does for writers without CAP_FSETID.
void clear_setid_bits(struct worker *worker, struct inode *inode);

// The handlers of requests, by opcode: names.c, files.c, moves.c, ranges.c, attrs.c, listing.c
typedef void handler(struct worker *worker);
handler do_lookup, do_create, do_mknod, do_mkdir, do_symlink, do_link, do_unlink, do_rmdir, do_rename, do_rename2;
handler do_tmpfile, do_readlink;
handler do_read, do_write, do_fsync, do_fallocate, do_lseek, do_copy;
handler do_getattr, do_setattr, do_statfs, do_getxattr, do_setxattr, do_listxattr, do_removexattr;
handler do_readdir, do_readdirplus, do_fsyncdir;

// device.c
int device_mount(struct mirror *fs, char *error, int error_size);
void *device_worker(void *worker);
// Unmounts this file system, but never another mount at the same path. 0 or -errno.
int device_unmount(struct mirror *fs, int flags);
void device_abort(struct mirror *fs); // unmounts by force: requests under way fail
// Ends and joins the worker threads, and tells peer_clock() to end. Unmounting is not enough: the workers go on reading
// requests while another mount namespace, such as a container's, has a copy of the mount.
void device_stop_workers(struct mirror *fs);
#define WAKE_SIGNAL (SIGRTMIN + 4)   // interrupts a worker's read() of /dev/fuse
int device_clone(struct mirror *fs); // a descriptor of the mount for one worker, or -errno

#endif
