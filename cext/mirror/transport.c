// SPDX-License-Identifier: Apache-2.0
// The connection to the peer: a socket, plain or under TLS.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include "../congestion.h"
#include "transport.h"

// Bytes: enough for a write of 1 MiB, so that its worker need not copy a part into the queue (stream.c).
#define SOCKET_BUFFER (4 << 20)

void transport_prepare(int fd)
{
	int size = SOCKET_BUFFER, enabled = 1;

	// Root may exceed net.core.wmem_max. Without that right the buffer is smaller, and the link only slower.
	if (setsockopt(fd, SOL_SOCKET, SO_SNDBUFFORCE, &size, sizeof(size)))
		setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &size, sizeof(size));
	if (setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &size, sizeof(size)))
		setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &size, sizeof(size));
	setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof(enabled));
	choose_congestion_control(fd);
	fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK);
}

ssize_t transport_send(struct transport *transport, const struct iovec *parts, int count)
{
	struct msghdr message = {.msg_iov = (struct iovec *)parts, .msg_iovlen = (size_t)count};
	ssize_t sent;

	if (transport->tls)
		return tls_send(transport->tls, parts, count);
	do
		sent = sendmsg(transport->fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
	while (sent < 0 && errno == EINTR);
	if (sent < 0)
		return errno == EAGAIN ? 0 : -errno;
	return sent;
}

ssize_t transport_receive(struct transport *transport, void *buffer, size_t size)
{
	ssize_t got;

	if (transport->tls)
		return tls_receive(transport->tls, buffer, size);
	do
		got = recv(transport->fd, buffer, size, MSG_DONTWAIT);
	while (got < 0 && errno == EINTR);
	return got < 0 ? -errno : got;
}

int transport_pending(struct transport *transport)
{
	return transport->tls && tls_pending(transport->tls);
}

int transport_wait(struct transport *transport, short events, int timeout_ms)
{
	struct pollfd waiting = {.fd = transport->fd, .events = events};
	int ready = poll(&waiting, 1, timeout_ms);

	if (ready < 0)
		return errno == EINTR ? 0 : -errno;
	return ready;
}

int transport_retransmits(const struct transport *transport)
{
	struct tcp_info info;
	socklen_t size = sizeof(info);

	return !getsockopt(transport->fd, IPPROTO_TCP, TCP_INFO, &info, &size) && info.tcpi_retransmits;
}

void transport_shutdown(struct transport *transport)
{
	shutdown(transport->fd, SHUT_RDWR);
}
