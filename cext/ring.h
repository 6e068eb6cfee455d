// SPDX-License-Identifier: Apache-2.0
// Reads the filter's ring buffers.
#ifndef FARM_RING_H
#define FARM_RING_H

// A ring buffer whose records all have one size, read many at a time: a call into Python for each would be slow.
struct farm_ring {
	struct ring_buffer *buffer;
	char *out;
	uint32_t record_size;
	uint32_t most;
	uint32_t taken;
};

// Appends one record to `ring->out`. libbpf calls this for each record.
static int take_record(void *context, void *data, size_t size)
{
	struct farm_ring *ring = context;

	if (size != ring->record_size || ring->taken >= ring->most)
		return 0; // a record of another kind, or no room: it is lost
	memcpy(ring->out + (size_t)ring->taken * size, data, size);
	ring->taken++;
	return 0;
}

// Opens a ring buffer for reading; NULL, with errno set, if that fails.
static struct farm_ring *farm_ring_open(int map_fd, uint32_t record_size, uint32_t most_records)
{
	struct farm_ring *ring = calloc(1, sizeof(*ring));

	if (!ring)
		return NULL;
	ring->record_size = record_size;
	ring->most = most_records;
	ring->buffer = ring_buffer__new(map_fd, take_record, ring, NULL);
	if (ring->buffer)
		return ring;
	free(ring);
	return NULL;
}

// Copies the records that are there to `out`, which has room for `most_records`. Returns their number, or -errno.
static int farm_ring_read(struct farm_ring *ring, void *out, int timeout_ms)
{
	int error;

	ring->out = out;
	ring->taken = 0;
	error = ring_buffer__poll(ring->buffer, timeout_ms);
	return error < 0 && error != -EINTR ? error : (int)ring->taken;
}

static void farm_ring_close(struct farm_ring *ring)
{
	ring_buffer__free(ring->buffer);
	free(ring);
}

#endif
