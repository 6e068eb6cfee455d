// SPDX-License-Identifier: Apache-2.0
// What Python sees of the mirror's data path: the single declaration for C and cffi. Plain C types, no macros.
#ifndef FARM_MIRROR_API_H
#define FARM_MIRROR_API_H

#include <stdint.h>
#include "../keeper.h"

// What waits for the peer. strict: writes, renames and syncs. barrier: renames and syncs. async: nothing. In each mode
// changes also wait while the peer is too far behind: see must_wait() in stream.c.
enum mirror_ack_mode {
	MIRROR_STRICT,
	MIRROR_BARRIER,
	MIRROR_ASYNC
};

// alone: operations are answered when this node has them. paired: every change also goes to the peer. undecided: the
// peer is lost; changes are made here, but not answered. refusing: changes of replicated files fail with EIO.
enum mirror_state {
	MIRROR_ALONE,
	MIRROR_PAIRED,
	MIRROR_UNDECIDED,
	MIRROR_REFUSING
};

enum mirror_event_kind {
	MIRROR_EVENT_LOST, // the peer is gone; code = errno (EPIPE: it has closed the stream), text = why
	// DATA, INODE, NAMES, WHOLE and NAME tell the activity log what a change is about to touch (dirty.c). A
	// *coarse* event names an *extent*, such as 16 MiB of a file. The first change in an extent causes such an
	// event, and waits for mirror_confirm(number). While the peer is away, changes also cause *fine* events. These
	// name the place more exactly, and no change waits for them.
	MIRROR_EVENT_DATA,	      // bytes [offset, offset + length) of `handle`, rounded to 16 MiB (fine: 64 KiB)
	MIRROR_EVENT_INODE,	      // attributes of `handle`
	MIRROR_EVENT_NAMES,	      // names in the directory `handle`; also its files up to 1 MiB with st_nlink 1
	MIRROR_EVENT_OVERFLOW,	      // events up to `number` were lost: anything may have changed
	MIRROR_EVENT_CHECKPOINT,      // the changes reported up to event number `offset` are on both disks
	MIRROR_EVENT_WHOLE,	      // all of the file `handle`; dirty.c says when
	MIRROR_EVENT_NAME,	      // the name `text` in the directory `handle`, and what is below
	MIRROR_EVENT_REPORTING_AGAIN, // answers mirror_report_again: from here on each extent is reported again
	MIRROR_EVENT_ATTACHED,	      // a peer is attached: the replicas were equal, and later changes go to both
	MIRROR_EVENT_DISK_FAILED,     // this node's disk failed; text = why
	MIRROR_EVENT_SLOW,	      // changes wait for the peer: its disk is slow or full, or it is silent
	MIRROR_EVENT_ABORTED	      // the kernel has ended the mount's connection; repeated until mirror_stop
};

// The file handle of an inode. The low 16 bits of `type` are the file system's type of handle. The bits above are the
// number of the *part*: which of the mirror's directories holds the inode (../parts.h).
struct mirror_handle {
	uint32_t type;
	uint32_t size;
	uint8_t bytes[64];
};

struct mirror_event {
	int kind;
	int code;
	uint64_t number;
	uint64_t offset;
	uint64_t length;
	int waits; // a change waits until this event is confirmed
	struct mirror_handle handle;
	// For DATA, INODE and WHOLE, if the file has a known name: its directory. `text` is then its name there.
	struct mirror_handle parent;
	char text[256];
};

struct mirror_config {
	int backing;		 // directory fd, opened before the mount; or what mirror_compose gave
	const char *mount_point; // applications see it through bind mounts, which Python makes
	const char *excluded;	 // patterns not replicated, one a line (exclude.h)
	const char *label;	 // SELinux context of all files in the mount, or NULL; used only by mirror_start
	int workers;
	int ack_mode;	    // enum mirror_ack_mode
	int state;	    // enum mirror_state at the start: alone or undecided
	uint32_t peer_ms;   // drop a peer that is silent this long, or whose disk stalls or is full 3 times as long
	uint64_t lag_bytes; // while more than this is unacknowledged, every change waits
};

struct mirror_stats {
	int state;
	uint64_t requests;   // FUSE requests that the kernel has sent
	uint64_t lag_bytes;  // sent or queued for the peer, and not acknowledged yet
	uint64_t lag_frames; // the same in frames
	uint64_t waiting;    // operations that wait for the peer
	uint64_t stalls;     // how often changes waited long for the peer
	uint64_t held_at_ns; // CLOCK_MONOTONIC when a freeze or the peer last held changes up noticeably; 0: never
	// How many changes and syncs were answered since the mount, and how long they took together.
	uint64_t changes_answered, changes_ns, syncs_answered, syncs_ns;
};

struct mirror;
struct mirror_tls;

struct mirror_tls_config {
	const char *certificate; // PEM files of this node, and of the mirror's own authority
	const char *key;
	const char *authority;
	const char *peer_name; // the name that the peer's certificate must carry
	int server;	       // not 0: this node is the server in the handshake
	uint32_t timeout_ms;
};

// Returns whether the entry at `path` below the directory, or a directory above the entry, is excluded.
int mirror_excludes(const char *patterns, const char *path);
// Mounts the file system and starts its threads. On failure NULL, and a sentence in `error`.
struct mirror *mirror_start(const struct mirror_config *config, char *error, int error_size);
// Unmounts. `force`: also while programs use files; their operations fail. 0 or -errno. After 0 no change begins.
// An attached peer may stay for a last mirror_checkpoint(); then call mirror_free(). After an error the file system is
// still mounted, and goes on working.
int mirror_stop(struct mirror *fs, int force);
// Ends the threads, detaches the peer and frees the data path. Call it after mirror_stop().
void mirror_free(struct mirror *fs);
// Sends every change to the peer from now on. The peer's replica must be equal to this node's. `stream_id` must be new
// for each connection. This function and mirror_freeze wait for the changes under way, so the thread that confirms
// events must not call them.
int mirror_attach(struct mirror *fs, int fd, struct mirror_tls *tls, uint64_t stream_id, uint64_t epoch);
// Ends the suspended I/O after the peer was lost: the waiting changes return. Fails with EISCONN while a peer is
// attached, and with ESHUTDOWN after mirror_refuse().
int mirror_go_alone(struct mirror *fs);
// Ends the suspended I/O after the peer was lost: the waiting changes fail, and so do all later changes of replicated
// files. That is final: from then on mirror_attach() and mirror_go_alone() fail with ESHUTDOWN. Fails with EISCONN
// while a peer is attached.
int mirror_refuse(struct mirror *fs);
// From now on, drops a peer that has held up a program's change for this long without progress. 0: no such limit.
void mirror_limit_stall(struct mirror *fs, uint32_t stall_ms);
// Sets the enum mirror_ack_mode for the changes that follow. A change that waits already goes on waiting.
void mirror_set_ack_mode(struct mirror *fs, int ack_mode);
// Freezes changes: new ones wait, and this returns when none is under way. The tree then stands still until
// mirror_thaw or mirror_stop, for example while a resync sends the last changes and attaches the peer.
void mirror_freeze(struct mirror *fs);
void mirror_thaw(struct mirror *fs);
// Makes changes wait for `ms` from the call on, while the replica is cloned; 0 ends the pause. On return no change is
// under way. Unlike a freeze it ends by itself, and a resync may freeze and thaw meanwhile. The thread that confirms
// events must not call it. receiver_written() says where the changes have written.
void mirror_pause(struct mirror *fs, uint32_t ms);
// Lists at most `room` files that have a name on the disk, but no name that the data path knows (unknown_names.c).
// Before the caller attaches a peer it must find their names and call mirror_look_up for each. Otherwise the data path
// must drop the peer at the next change of such a file. mirror_look_up waits for the changes under way, so the thread
// that confirms events must not call it. mirror_unknown_names returns how many files it has listed, or -ENOMEM.
int mirror_unknown_names(struct mirror *fs, struct mirror_handle *out, int room);
// Looks up each name of `path`, so that the data path knows a name of that file. 0 or -errno.
int mirror_look_up(struct mirror *fs, const char *path);
// Sends the modification times that the peer still lacks (times.c), and waits until the peer has acknowledged
// everything. 0, -ETIMEDOUT, or -ENOTCONN if no peer is attached.
int mirror_await_acks(struct mirror *fs, uint32_t timeout_ms);
// Treats the peer as lost. The event's text is "detached": by that word the agent knows that it ended the stream
// itself.
void mirror_detach(struct mirror *fs);
int mirror_event_fd(struct mirror *fs); // readable when events wait
// Takes at most `room` events, and does not wait for any. Returns how many, or -errno.
int mirror_next_events(struct mirror *fs, struct mirror_event *events, int room);
// Starts a checkpoint and syncs this node's disk; MIRROR_EVENT_CHECKPOINT follows when the peer's is synced, too. The
// thread that confirms events must not call this. Else: 1. This call waits for a change that is under way. 2. That
// change waits for the same thread to confirm its event.
int mirror_checkpoint(struct mirror *fs);
// Says that the activity log has all events up to `number` durably. The changes that wait for them go on.
void mirror_confirm(struct mirror *fs, uint64_t number);
// Makes the data path forget which extents it has reported, so the next change in each extent causes an event again.
// The data path forgets them between two changes, and marks that moment with MIRROR_EVENT_REPORTING_AGAIN. The thread
// that confirms events must not call this.
void mirror_report_again(struct mirror *fs);
void mirror_read_stats(struct mirror *fs, struct mirror_stats *stats);

// TLS 1.3 over a connected socket; both nodes show a certificate. On failure NULL, and a sentence in `error`.
struct mirror_tls *mirror_tls_open(int fd, const struct mirror_tls_config *config, char *error, int error_size);
void mirror_tls_close(struct mirror_tls *tls);

// XXH3-128 of each `block` bytes of the file from `offset` on; `digests` has room for `count` of 16 bytes. Returns how
// many blocks there were (the last may be short), or -errno.
int mirror_digest_blocks(int fd, uint64_t offset, uint32_t block, uint32_t count, uint8_t *digests);
// Returns whether the disk has failed a write to this file: see lost_a_write() in ../lostwrite.h.
int mirror_lost_a_write(int fd);
// Makes a hole: the range reads as zeros, and the file's size stays. 0 or -errno.
int mirror_punch(int fd, uint64_t offset, uint64_t length);
// Writes `data`, but leaves out pages of zeros that fall into a hole (../holes.h). 0 or -errno.
int mirror_write_keeping_holes(int fd, const char *data, size_t size, uint64_t offset);

// Opens `name` in `dir` only if it is a regular file: see open_regular() in ../regular.h. Returns a descriptor or
// -errno.
int mirror_open_regular(int dir, const char *name, int flags);
// Opens `path` below a mirror's root: see open_below() in ../parts.h. Returns a descriptor or -errno.
int mirror_open_below(int root, const char *path, int flags);
// Opens the part `name` of a mirror of several directories. Returns a descriptor or -errno.
int mirror_open_part(int root, const char *name);
// Returns whether `root` is the root of a mirror of several directories.
int mirror_has_parts(int root);
// Opens a directory by its handle through the mount of `root` or of its part, also in the cage. Returns a descriptor or
// -errno.
int mirror_open_folder_by_handle(int root, const struct mirror_handle *handle);

// The functions of ../metadata.h. 0 or -errno.
int mirror_give_owner(int fd, uint32_t uid, uint32_t gid);
int mirror_give_mode(int fd, uint32_t mode);
int mirror_give_mtime(int fd, int64_t seconds, uint32_t nanoseconds);
int mirror_give_attribute(int fd, const char *name, const char *value, size_t size);
int mirror_remove_attribute(int fd, const char *name);
int mirror_make_directory(int parent, const char *name);

struct receiver_config {
	int backing; // directory fd of this node's replica
	int fd;	     // the socket to the primary
	struct mirror_tls *tls;
	int stop_fd; // if this is readable, the receiver ends when it next waits for frames or for room
	uint64_t stream_id;
	uint64_t epoch;		     // a frame with another epoch ends the stream
	const char *excluded;	     // patterns of what the primary may not touch, one a line (exclude.h); or NULL
	int receiver_folder;	     // folder with the files "untrusted" and "before" (syncs.c); or -1
	const struct keeper *keeper; // keeps what the stream changes until the resync has ended; or NULL
};

struct receiver_result {
	int code;     // errno; 0 if the stream ended between two frames, or `stop_fd` ended a wait for frames
	uint64_t seq; // the last frame that was applied
	char text[160];
};

struct confine_config {
	int root;	      // the replicated directory; afterwards the descriptor refers to a copy of its mount
	int receiver_folder;  // a second directory that stays writable, or -1
	const char *readable; // paths that stay visible, read-only, one a line
};

// Makes one root over several directories (../parts.h), in which `names[i]` is `directories[i]`. Returns an O_PATH
// descriptor, which must stay open while the root is used, or -errno.
int mirror_compose(const char *const *names, const int *directories, int count, char *error, int error_size);

// Confines this process to the cage (confine.c). Call it while the process has one thread and before it applies
// anything that a peer sends. 0 or -errno; after a failure the process must end.
int mirror_confine(const struct confine_config *config, char *error, int error_size);

// Applies the stream below `backing` until it ends. Returns result->code.
int receiver_run(const struct receiver_config *config, struct receiver_result *result);
// Pauses every stream that this process receives, for `ms` from the call on. On return no change is under way.
// If `ms` is 0, the call ends the pause instead.
void receiver_pause(uint32_t ms);
// Says where the receiver has written, for a *trial*: a test start of the application on a clone of the replica
// (pause.c). *Piece* n is the 64 KiB at offset n * 64 KiB, modulo 1 TiB; the receiver does not note in which file. Puts
// the numbers of at most `room` written pieces into `out`, and forgets those pieces. Returns how many numbers `out`
// holds.
uint32_t receiver_written(uint32_t *out, uint32_t room);

#endif
