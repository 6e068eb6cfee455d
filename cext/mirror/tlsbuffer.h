// SPDX-License-Identifier: Apache-2.0
// A buffer between OpenSSL and the socket, so that one system call moves many TLS records. OpenSSL alone makes one call
// to write a record of 16 KiB, and two to read it.
#ifndef FARM_MIRROR_TLSBUFFER_H
#define FARM_MIRROR_TLSBUFFER_H

#include <stdbool.h>
#include <stddef.h>
#include <openssl/bio.h>

#define RECORD_DATA 16384

struct tls_buffer {
	int fd;
	int read_error; // errno of the last read from the socket; 0 also at the end of the stream
	BIO_METHOD *method;
	struct {
		char *data;
		size_t start, end;
	} in, out;
};

// Returns the BIO through which an SSL reads and writes; the SSL frees it. NULL if there is no memory.
BIO *tls_buffer_open(struct tls_buffer *buffer, int fd);
void tls_buffer_close(struct tls_buffer *buffer);	   // after the SSL is gone
bool tls_buffer_has_room(const struct tls_buffer *buffer); // for a full record
bool tls_buffer_pending(const struct tls_buffer *buffer);  // `out` has bytes that are not sent yet
// Sends what OpenSSL wrote. Returns 0 even if the socket took only a part; -errno if the peer is gone.
int tls_buffer_flush(struct tls_buffer *buffer);

#endif
