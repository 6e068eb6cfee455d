// SPDX-License-Identifier: Apache-2.0
// Reads and writes the payloads of frames: little-endian, without padding. A reader never passes its end. It sets `bad`
// instead, and returns 0 or nothing from then on, so a decoder need look at `bad` only once, at the end.
#ifndef CHECKSUM_BYTES_H
#define CHECKSUM_BYTES_H

#include <endian.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include "digest.h"

struct reader {
	const unsigned char *at, *end;
	int bad;
};

struct buffer {
	unsigned char *data;
	size_t used, room;
	int failed; // out of memory
};

static inline void buffer_free(struct buffer *b)
{
	free(b->data);
}

// Declares a buffer that is freed at the end of its block.
#define AUTO_BUFFER __attribute__((cleanup(buffer_free))) struct buffer

// Returns the next `length` bytes and moves past them. If fewer are left, sets `bad` and returns NULL.
static inline const void *take(struct reader *r, size_t length)
{
	const void *bytes = r->at;

	if (r->bad || (size_t)(r->end - r->at) < length) {
		r->bad = 1;
		return NULL;
	}
	r->at += length;
	return bytes;
}

#define DEFINE_TAKE(bits)                                                                                              \
	static inline uint##bits##_t take_u##bits(struct reader *r)                                                    \
	{                                                                                                              \
		uint##bits##_t value = 0;                                                                              \
		const void *bytes = take(r, sizeof(value));                                                            \
                                                                                                                       \
		if (bytes)                                                                                             \
			memcpy(&value, bytes, sizeof(value));                                                          \
		return le##bits##toh(value);                                                                           \
	}
DEFINE_TAKE(16)
DEFINE_TAKE(32)
DEFINE_TAKE(64)

static inline uint8_t take_u8(struct reader *r)
{
	const unsigned char *byte = take(r, 1);

	return byte ? *byte : 0;
}

static inline struct digest take_digest(struct reader *r)
{
	struct digest d;

	d.low = take_u64(r);
	d.high = take_u64(r);
	return d;
}

// Takes a string with its length in 16 bits before it, and ends it with a 0. Sets `bad` if `to` is too small.
static inline size_t take_string(struct reader *r, char *to, size_t room)
{
	size_t length = take_u16(r);
	const void *text = length < room ? take(r, length) : NULL;

	if (!text) {
		r->bad = 1;
		length = 0;
	} else {
		memcpy(to, text, length);
	}
	to[length] = 0;
	return length;
}

// Appends room for `length` bytes that the caller writes; NULL without memory.
static inline unsigned char *put_space(struct buffer *b, size_t length)
{
	if (!b->data || b->used + length > b->room) {
		size_t room = (b->used + length) * 2 + 256;
		unsigned char *larger = b->failed ? NULL : realloc(b->data, room);

		if (!larger) {
			b->failed = 1;
			return NULL;
		}
		b->data = larger;
		b->room = room;
	}
	b->used += length;
	return b->data + b->used - length;
}

// Returns a reader over the buffer's contents.
static inline struct reader read_buffer(const struct buffer *b)
{
	return b->used ? (struct reader){b->data, b->data + b->used, 0} : (struct reader){NULL, NULL, 0};
}

// Appends `length` bytes to the buffer, or sets `failed`.
static inline void put(struct buffer *b, const void *data, size_t length)
{
	unsigned char *to = put_space(b, length);

	if (to && length)
		memcpy(to, data, length);
}

#define DEFINE_PUT(bits)                                                                                               \
	static inline void put_u##bits(struct buffer *b, uint##bits##_t value)                                         \
	{                                                                                                              \
		value = htole##bits(value);                                                                            \
		put(b, &value, sizeof(value));                                                                         \
	}
DEFINE_PUT(16)
DEFINE_PUT(32)
DEFINE_PUT(64)

static inline void put_u8(struct buffer *b, uint8_t value)
{
	put(b, &value, 1);
}

static inline void put_digest(struct buffer *b, struct digest d)
{
	put_u64(b, d.low);
	put_u64(b, d.high);
}

static inline void put_string(struct buffer *b, const char *text, size_t length)
{
	put_u16(b, (uint16_t)length);
	put(b, text, length);
}

#endif
