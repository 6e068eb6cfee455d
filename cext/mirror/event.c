// SPDX-License-Identifier: Apache-2.0
// Reports events to Python, in order, through a ring buffer and an eventfd.
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <unistd.h>
#include "datapath.h"

int events_start(struct event_ring *ring)
{
	pthread_mutex_init(&ring->lock, NULL);
	pthread_cond_init(&ring->wake, NULL);
	ring->slots = calloc(EVENT_RING, sizeof(*ring->slots));
	ring->fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
	return ring->slots && ring->fd >= 0 ? 0 : -ENOMEM;
}

void events_free(struct event_ring *ring)
{
	if (ring->fd >= 0)
		close(ring->fd);
	free(ring->slots);
}

// Wakes Python through the ring's eventfd.
static void make_readable(struct event_ring *ring)
{
	if (write(ring->fd, &(uint64_t){1}, sizeof(uint64_t)) < 0)
		return; // the eventfd's counter is full, so it is readable already
}

// Puts an event into the ring, or an overflow event if the ring is full. Returns the event's number.
static uint64_t append(struct event_ring *ring, const struct mirror_event *event)
{
	static const struct mirror_event overflow = {.kind = MIRROR_EVENT_OVERFLOW};
	struct mirror_event *slot;
	uint64_t used;

	HOLD_LOCK(&ring->lock);
	used = ring->head - ring->tail;
	if (used < EVENT_RING)
		ring->head++;
	slot = &ring->slots[(ring->head - 1) % EVENT_RING];
	// The last slot is for the overflow event, whose number rises with each further event that is lost.
	*slot = used < EVENT_RING - 1 ? *event : overflow;
	slot->number = ++ring->number;
	if (event->waits)
		ring->last_to_confirm = slot->number;
	return slot->number;
}

int mirror_next_events(struct mirror *fs, struct mirror_event *events, int room)
{
	struct event_ring *ring = &fs->events;
	uint64_t count;
	int taken = 0;

	if (read(ring->fd, &count, sizeof(count)) < 0 && errno != EAGAIN)
		return -errno;
	HOLD_LOCK(&ring->lock);
	while (taken < room && ring->tail != ring->head)
		events[taken++] = ring->slots[ring->tail++ % EVENT_RING];
	pthread_cond_broadcast(&ring->wake);
	if (ring->tail != ring->head)
		make_readable(ring);
	return taken;
}

int mirror_event_fd(struct mirror *fs)
{
	return fs->events.fd;
}

void mirror_confirm(struct mirror *fs, uint64_t number)
{
	HOLD_LOCK(&fs->events.lock);
	if (number > fs->events.confirmed)
		fs->events.confirmed = number;
	pthread_cond_broadcast(&fs->events.wake);
}

uint64_t event_put(struct mirror *fs, const struct mirror_event *event)
{
	uint64_t number = append(&fs->events, event);

	make_readable(&fs->events);
	return number;
}

void event_wait_room(struct event_ring *ring)
{
	HOLD_LOCK(&ring->lock);
	// A quarter of the ring stays free for changes that have passed this check but not yet added their events.
	while (ring->head - ring->tail > EVENT_RING * 3 / 4 && !ring->closed)
		pthread_cond_wait(&ring->wake, &ring->lock);
}

void event_wait(struct event_ring *ring, uint64_t number)
{
	HOLD_LOCK(&ring->lock);
	// Waits for the log on this node's own disk, never for the network.
	while (ring->confirmed < number && !ring->closed)
		pthread_cond_wait(&ring->wake, &ring->lock);
}

int event_after_sync(struct mirror *fs, int error)
{
	// The kernel reports a failed write once. Then it shows the data from its cache as if the disk had them.
	if (error)
		event_say(fs, MIRROR_EVENT_DISK_FAILED, -error, strerror(-error));
	return error;
}

int event_after_io(struct mirror *fs, int error)
{
	uint64_t now = steady_ns();

	// Other errors, such as a full disk, concern only the program. One event a second is enough.
	if ((error == -EIO || error == -EROFS) && now - atomic_load(&fs->disk_reported_ns) > 1000000000) {
		atomic_store(&fs->disk_reported_ns, now);
		event_say(fs, MIRROR_EVENT_DISK_FAILED, -error, strerror(-error));
	}
	return error;
}

void event_say(struct mirror *fs, int kind, int code, const char *text)
{
	struct mirror_event event = {.kind = kind, .code = code};

	snprintf(event.text, sizeof(event.text), "%s", text);
	event_put(fs, &event);
}
