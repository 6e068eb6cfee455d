// SPDX-License-Identifier: Apache-2.0
// Sends and receives bytes over the connection to the peer, plain or under TLS 1.3. Only transport_wait() blocks.
//
// TLS is done by OpenSSL and not by the kernel: many kernels are built without CONFIG_TLS, and kTLS cannot answer a key
// update. One lock guards the connection, because OpenSSL allows one thread at a time, even for the two directions.
#ifndef FARM_MIRROR_TRANSPORT_H
#define FARM_MIRROR_TRANSPORT_H

#include <poll.h>
#include <stddef.h>
#include <sys/types.h>
#include <sys/uio.h>

struct mirror_tls;

struct transport {
	int fd;
	struct mirror_tls *tls; // NULL: plain
};

// Makes the socket non-blocking, and sets its buffer sizes and TCP options.
void transport_prepare(int fd);
// Sends without blocking. Returns the bytes taken, 0 if there is no room now, or -errno if the peer is gone.
ssize_t transport_send(struct transport *transport, const struct iovec *parts, int count);
// Receives without blocking. Returns the bytes read, 0 at the end of the stream, -EAGAIN if none are here, or -errno.
ssize_t transport_receive(struct transport *transport, void *buffer, size_t size);
// Waits until the connection is ready for `events`: POLLIN or POLLOUT. Returns 1 then, 0 after `timeout_ms` or a
// signal, or -errno.
int transport_wait(struct transport *transport, short events, int timeout_ms);
// Returns whether TCP repeats a segment that the peer's kernel has not acknowledged in time.
int transport_retransmits(const struct transport *transport);
void transport_shutdown(struct transport *transport);

// Returns whether transport_send() has accepted bytes that it has not yet written to the socket. Its next call sends
// them, even a call without data.
int transport_pending(struct transport *transport);

ssize_t tls_send(struct mirror_tls *tls, const struct iovec *parts, int count);
ssize_t tls_receive(struct mirror_tls *tls, void *buffer, size_t size);
int tls_pending(struct mirror_tls *tls);

#endif
