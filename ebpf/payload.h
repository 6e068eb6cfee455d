// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)
// What the size and the first bytes of a TCP segment's data tell the meter. docs/design/meter.md has the reasons.
#ifndef FARM_PAYLOAD_H
#define FARM_PAYLOAD_H

#include "parse.h"

enum payload_constant {
	TLS_CHANGE_CIPHER = 20,
	TLS_ALERT = 21,
	TLS_HANDSHAKE = 22,
	TLS_DATA = 23,
	TLS_CLIENT_HELLO = 1,
	TLS_HEADER_BYTES = 5,
	TLS_FINISHED_SHA256_BYTES = 58,
	TLS_FINISHED_SHA384_BYTES = 74,
	TLS_LAST_FLIGHT_BYTES = 107, // ChangeCipherSpec and Finished, with the longest MAC
	TLS_SETTINGS_BYTES = 96,     // the frames with which an HTTP/2 server begins fit into such a record
	TLS_RESUMED_BYTES = 300,     // a server's handshake without a certificate
	TICKET_BLOCK_BYTES = 16,
	TICKET_LEAST_BYTES = 79,
	TICKET_MOST_BYTES = 2047,
	HTTP_SWITCHING_PROTOCOLS = 101,
	H2_HEADER_BYTES = 9,
	H2_RST_STREAM = 3, // the types of control frames go from this one to the next
	H2_WINDOW_UPDATE = 8,
	H2_CONTROL_BYTES = 64,
	PONG_BYTES = 10, // of a WebSocket, with the four bytes that some servers put into their pings
	TLS_PONG_BYTES = PONG_BYTES + 29,
};

// Sets of sizes, a bit for each. A record adds 22 bytes in TLS 1.3; in TLS 1.2, 29 with AES-GCM and 21 with ChaCha20.
#define ENCRYPTED(sizes)   ((sizes) << 22 | (sizes) << 29 | (sizes) << 21)
#define SETTINGS_ACK_SIZES (1ULL << H2_HEADER_BYTES | ENCRYPTED(1ULL << H2_HEADER_BYTES))
#define GOAWAY_SIZES	   (1ULL << 17 | ENCRYPTED(1ULL << 17))
// An alert; SETTINGS ACK; WINDOW_UPDATE or RST_STREAM; PING or GOAWAY; each of these three with a WINDOW_UPDATE.
#define CONTROL_SIZES ENCRYPTED(1ULL << 2 | 1ULL << 9 | 1ULL << 13 | 1ULL << 17 | 1ULL << 22 | 1ULL << 26 | 1ULL << 30)

struct payload {
	__u32 bytes;
	union {
		__u8 head[12]; // zeros behind the data's end
		__u64 first_word;
	};
};

enum content {
	CONTENT_DATA,
	CONTENT_HELLO,
	CONTENT_HANDSHAKE, // any other part of TLS's
	CONTENT_CONTROL,   // a TLS alert, or what looks like control frames of HTTP/2
};

// Returns whether `bytes` is in `sizes`, a set with one bit for each size.
static __always_inline int is_among(__u64 sizes, __u32 bytes)
{
	return bytes < 64 && sizes >> bytes & 1;
}

// Returns the size of the TLS record with which the data begins; 0 if it begins otherwise.
static __always_inline __u32 record_bytes(const struct payload *data)
{
	const __u8 *head = data->head;

	if (head[0] < TLS_CHANGE_CIPHER || head[0] > TLS_DATA || head[1] != 3 || head[2] > 3)
		return 0;
	return TLS_HEADER_BYTES + (head[3] << 8 | head[4]);
}

// Returns whether the data looks like an unencrypted HTTP/2 control frame.
static __always_inline int is_plain_control(const struct payload *data)
{
	const __u8 *head = data->head;

	return data->bytes <= H2_CONTROL_BYTES && !head[0] && !head[1] && head[3] >= H2_RST_STREAM &&
	       head[3] <= H2_WINDOW_UPDATE && (__u32)head[2] + H2_HEADER_BYTES <= data->bytes;
}

// Classifies a segment's data, and returns an enum content. Not inline: the verifier then walks its branches once.
__noinline int farm_content_of(const struct payload *data)
{
	__u32 record;

	if (!data)
		return CONTENT_DATA;
	record = record_bytes(data);
	if (!record)
		return is_plain_control(data) ? CONTENT_CONTROL : CONTENT_DATA;
	if (data->head[0] == TLS_HANDSHAKE)
		return data->head[TLS_HEADER_BYTES] == TLS_CLIENT_HELLO ? CONTENT_HELLO : CONTENT_HANDSHAKE;
	if (data->head[0] == TLS_CHANGE_CIPHER)
		return data->bytes <= TLS_LAST_FLIGHT_BYTES ? CONTENT_HANDSHAKE : CONTENT_DATA;
	if (data->head[0] == TLS_ALERT ||
	    (is_among(CONTROL_SIZES, record) && is_among(CONTROL_SIZES | 1, data->bytes - record)))
		return CONTENT_CONTROL;
	return CONTENT_DATA;
}

// Returns whether the data can only be CONTENT_DATA: too long for control frames, and no TLS handshake or alert.
static __always_inline int is_surely_data(const struct payload *data)
{
	return data->bytes > 2 * H2_CONTROL_BYTES && data->head[0] != TLS_ALERT && data->head[0] != TLS_HANDSHAKE;
}

// Returns whether the data may be a WebSocket's answer to a heartbeat. No browser's request is as short.
static __always_inline int may_be_pong(const struct payload *data)
{
	if (data->head[0] == TLS_DATA)
		return data->bytes <= TLS_PONG_BYTES;
	return data->bytes <= PONG_BYTES && data->head[0] & data->head[1] & 0x80; // the bits FIN and MASK
}

// Returns whether the data has the size of TLS 1.3's Finished, which some clients send without a ChangeCipherSpec.
static __always_inline int may_be_finished(const struct payload *data)
{
	return data->bytes == TLS_FINISHED_SHA256_BYTES || data->bytes == TLS_FINISHED_SHA384_BYTES;
}

// Returns whether a record has the size of one of OpenSSL's TLS 1.3 session tickets: 47 bytes and whole cipher blocks.
static __always_inline int may_be_ticket(__u32 record)
{
	return record >= TICKET_LEAST_BYTES && record <= TICKET_MOST_BYTES && !((record + 1) % TICKET_BLOCK_BYTES);
}

// Returns the status with which an answer in plain HTTP/1 begins; 0 for other data. Not inline, as farm_content_of().
__noinline __u32 farm_status_of(const struct payload *data)
{
	const __u8 *head;

	if (!data)
		return 0;
	head = data->head;
	if (head[0] != 'H' || head[1] != 'T' || head[2] != 'T' || head[3] != 'P' || head[4] != '/' || head[5] != '1' ||
	    head[6] != '.' || head[8] != ' ')
		return 0;
	return (head[9] & 0xf) * 100 + (head[10] & 0xf) * 10 + (head[11] & 0xf);
}

// Returns whether an HTTP status precedes the real answer, as 100 Continue and 103 Early Hints do.
static __always_inline int is_interim(__u32 status)
{
	return status >= 100 && status < 200 && status != HTTP_SWITCHING_PROTOCOLS;
}

static __always_inline int is_server_error(__u32 status)
{
	return status >= 500 && status < 600;
}

#endif
