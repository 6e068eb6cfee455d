// SPDX-License-Identifier: Apache-2.0
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include "../bulk.h"
#include "tlsbuffer.h"

#define OVERHEAD 256 // bytes; more than a TLS record needs beside its data
// Bytes: room for one frame of a large write.
#define ROOM (9 * (RECORD_DATA + OVERHEAD))

// Appends OpenSSL's output to the buffer, or asks OpenSSL to try again if it does not fit.
static int write_bio(BIO *bio, const char *data, int size)
{
	struct tls_buffer *buffer = BIO_get_data(bio);

	BIO_clear_retry_flags(bio);
	if (ROOM - buffer->out.end < (size_t)size) {
		BIO_set_retry_write(bio);
		return -1;
	}
	memcpy(buffer->out.data + buffer->out.end, data, (size_t)size);
	buffer->out.end += (size_t)size;
	return size;
}

// Gives OpenSSL received bytes from the buffer, which is refilled from the socket when it is empty.
static int read_bio(BIO *bio, char *data, int size)
{
	struct tls_buffer *buffer = BIO_get_data(bio);
	size_t have = buffer->in.end - buffer->in.start;

	BIO_clear_retry_flags(bio);
	if (!have) {
		ssize_t got;

		do
			got = recv(buffer->fd, buffer->in.data, ROOM, MSG_DONTWAIT);
		while (got < 0 && errno == EINTR);
		buffer->read_error = got < 0 ? errno : 0;
		if (buffer->read_error == EAGAIN)
			BIO_set_retry_read(bio);
		if (got <= 0)
			return (int)got;
		buffer->in.start = 0;
		buffer->in.end = have = (size_t)got;
	}
	if (have > (size_t)size)
		have = (size_t)size;
	memcpy(data, buffer->in.data + buffer->in.start, have);
	buffer->in.start += have;
	return (int)have;
}

// Accepts OpenSSL's request to flush, but does nothing: tls_buffer_flush() decides when bytes are sent.
// Must answer 0 to BIO_CTRL_EOF: tls_receive() relies on that to tell a closed connection from a protocol error.
static long control_bio(BIO *bio, int command, long number, void *argument)
{
	(void)bio, (void)number, (void)argument;
	return command == BIO_CTRL_FLUSH;
}

BIO *tls_buffer_open(struct tls_buffer *buffer, int fd)
{
	BIO *bio = NULL;

	buffer->fd = fd;
	buffer->in.data = bulk_alloc(ROOM);
	buffer->out.data = bulk_alloc(ROOM);
	buffer->method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "farmd records");
	if (buffer->in.data && buffer->out.data && buffer->method && BIO_meth_set_write(buffer->method, write_bio) &&
	    BIO_meth_set_read(buffer->method, read_bio) && BIO_meth_set_ctrl(buffer->method, control_bio))
		bio = BIO_new(buffer->method);
	if (bio) {
		BIO_set_data(bio, buffer);
		BIO_set_init(bio, 1);
	}
	return bio;
}

void tls_buffer_close(struct tls_buffer *buffer)
{
	BIO_meth_free(buffer->method);
	free(buffer->in.data);
	free(buffer->out.data);
}

bool tls_buffer_has_room(const struct tls_buffer *buffer)
{
	return ROOM - buffer->out.end >= RECORD_DATA + OVERHEAD;
}

bool tls_buffer_pending(const struct tls_buffer *buffer)
{
	return buffer->out.start < buffer->out.end;
}

int tls_buffer_flush(struct tls_buffer *buffer)
{
	while (tls_buffer_pending(buffer)) {
		ssize_t sent = send(buffer->fd, buffer->out.data + buffer->out.start,
				    buffer->out.end - buffer->out.start, MSG_DONTWAIT | MSG_NOSIGNAL);

		if (sent < 0 && errno == EAGAIN)
			return 0;
		if (sent < 0 && errno != EINTR)
			return -errno;
		buffer->out.start += sent > 0 ? (size_t)sent : 0;
	}
	buffer->out.start = buffer->out.end = 0;
	return 0;
}
