// SPDX-License-Identifier: Apache-2.0
// TLS 1.3 with OpenSSL over the connection to the peer.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include "../scoped.h"
#include "../steady.h"
#include "api.h"
#include "tlsbuffer.h"
#include "transport.h"

struct mirror_tls {
	pthread_mutex_t lock;
	SSL_CTX *context;
	SSL *ssl;
	int fd;
	struct tls_buffer buffer; // after the handshake
};

// Writes `summary` into `error`, with OpenSSL's reason if there is one.
static void describe_failure(char *error, int size, const char *summary)
{
	unsigned long code = ERR_get_error();
	const char *reason = code ? ERR_reason_error_string(code) : NULL;

	snprintf(error, (size_t)size, "%s%s%s", summary, reason ? ": " : "", reason ? reason : "");
}

// Makes a TLS 1.3 context that demands the peer's certificate. On failure NULL, and a sentence in `error`.
static SSL_CTX *context_of(const struct mirror_tls_config *config, char *error, int size)
{
	SSL_CTX *context = SSL_CTX_new(TLS_method());

	if (!context || !SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION)) {
		describe_failure(error, size, "TLS 1.3 is not available");
	} else if (SSL_CTX_use_certificate_chain_file(context, config->certificate) != 1) {
		describe_failure(error, size, "this node's certificate (node.pem) cannot be used");
	} else if (SSL_CTX_use_PrivateKey_file(context, config->key, SSL_FILETYPE_PEM) != 1 ||
		   SSL_CTX_check_private_key(context) != 1) {
		describe_failure(error, size, "this node's private key (node.key) cannot be used");
	} else if (SSL_CTX_load_verify_locations(context, config->authority, NULL) != 1) {
		describe_failure(error, size, "the certificate of the mirror's authority (ca.pem) cannot be read");
	} else {
		SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
		// A wrong clock must not stop a mirror: see farmd/base/net/tls.py.
		X509_VERIFY_PARAM_set_flags(SSL_CTX_get0_param(context), X509_V_FLAG_NO_CHECK_TIME);
		SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256");
		// No session is resumed, so the server sends no tickets. Tickets would also mix with the acks.
		SSL_CTX_set_num_tickets(context, 0);
		SSL_CTX_set_mode(context, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
		return context;
	}
	SSL_CTX_free(context);
	return NULL;
}

// Runs the TLS handshake within the configured time. Returns 0, or -errno and a sentence in `error`.
static int shake_hands(struct mirror_tls *tls, const struct mirror_tls_config *config, char *error, int size)
{
	uint64_t end = steady_ns() + config->timeout_ms * 1000000ull;

	for (;;) {
		int done = config->server ? SSL_accept(tls->ssl) : SSL_connect(tls->ssl);
		int why = SSL_get_error(tls->ssl, done);
		struct pollfd waiting = {.fd = tls->fd, .events = why == SSL_ERROR_WANT_WRITE ? POLLOUT : POLLIN};
		uint64_t now = steady_ns();

		if (done == 1)
			return 0;
		if (why != SSL_ERROR_WANT_READ && why != SSL_ERROR_WANT_WRITE) {
			describe_failure(error, size, "the TLS handshake with the peer failed");
			return -EPROTO;
		}
		if (now >= end || poll(&waiting, 1, (int)((end - now) / 1000000)) == 0) {
			snprintf(error, (size_t)size, "the peer did not answer the TLS handshake in time");
			return -ETIMEDOUT;
		}
	}
}

// Sets up TLS, shakes hands, and puts the buffer before the socket. Returns 0, or -1 and a sentence in `error`.
static int start_tls(struct mirror_tls *tls, const struct mirror_tls_config *config, char *error, int size)
{
	BIO *bio;

	tls->context = context_of(config, error, size);
	if (!tls->context)
		return -1;
	tls->ssl = SSL_new(tls->context);
	if (!tls->ssl || !SSL_set_fd(tls->ssl, tls->fd) || !SSL_set1_host(tls->ssl, config->peer_name)) {
		describe_failure(error, size, "TLS cannot be set up");
		return -1;
	}
	if (shake_hands(tls, config, error, size))
		return -1;
	bio = tls_buffer_open(&tls->buffer, tls->fd);
	if (!bio) {
		snprintf(error, (size_t)size, "out of memory");
		return -1;
	}
	SSL_set_bio(tls->ssl, bio, bio);
	return 0;
}

struct mirror_tls *mirror_tls_open(int fd, const struct mirror_tls_config *config, char *error, int size)
{
	struct mirror_tls *tls = calloc(1, sizeof(*tls));

	if (!tls) {
		snprintf(error, (size_t)size, "out of memory");
		return NULL;
	}
	ERR_clear_error();
	pthread_mutex_init(&tls->lock, NULL);
	tls->fd = fd;
	fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK);
	// The handshake writes with write(2). If the peer is gone, the write must fail with EPIPE, and raise no signal.
	signal(SIGPIPE, SIG_IGN);
	if (start_tls(tls, config, error, size)) {
		mirror_tls_close(tls);
		return NULL;
	}
	return tls;
}

void mirror_tls_close(struct mirror_tls *tls)
{
	if (!tls)
		return;
	SSL_free(tls->ssl);
	SSL_CTX_free(tls->context);
	tls_buffer_close(&tls->buffer);
	pthread_mutex_destroy(&tls->lock);
	free(tls);
}

// Encrypts as much of `data` as there is room for; returns the number of bytes or -errno. It must not encrypt more than
// the buffer holds: if one TLS record is not sent, the peer cannot decrypt any later record.
static ssize_t encrypt(struct mirror_tls *tls, const char *data, size_t size)
{
	size_t done = 0;

	while (done < size) {
		size_t part = size - done < RECORD_DATA ? size - done : RECORD_DATA, n = 0;
		int error = tls_buffer_has_room(&tls->buffer) ? 0 : tls_buffer_flush(&tls->buffer);

		if (error)
			return error;
		if (!tls_buffer_has_room(&tls->buffer))
			break;
		ERR_clear_error();
		if (SSL_write_ex(tls->ssl, data + done, part, &n) != 1)
			return -ECONNRESET;
		done += n;
	}
	return (ssize_t)done;
}

ssize_t tls_send(struct mirror_tls *tls, const struct iovec *parts, int count)
{
	ssize_t total = 0;
	int error;

	HOLD_LOCK(&tls->lock);
	error = tls_buffer_flush(&tls->buffer);
	for (int i = 0; i < count && !error; i++) {
		ssize_t done = encrypt(tls, parts[i].iov_base, parts[i].iov_len);

		error = done < 0 ? (int)done : 0;
		total += done < 0 ? 0 : done;
		if (done < (ssize_t)parts[i].iov_len)
			break;
	}
	if (!error)
		error = tls_buffer_flush(&tls->buffer);
	return error ? error : total;
}

int tls_pending(struct mirror_tls *tls)
{
	HOLD_LOCK(&tls->lock);
	return tls_buffer_pending(&tls->buffer);
}

ssize_t tls_receive(struct mirror_tls *tls, void *buffer, size_t size)
{
	ssize_t result;
	size_t got = 0;

	HOLD_LOCK(&tls->lock);
	ERR_clear_error();
	if (SSL_read_ex(tls->ssl, buffer, size, &got) == 1) {
		result = (ssize_t)got;
	} else {
		switch (SSL_get_error(tls->ssl, 0)) {
		case SSL_ERROR_WANT_READ:
		case SSL_ERROR_WANT_WRITE:
			result = -EAGAIN;
			break;
		case SSL_ERROR_ZERO_RETURN:
			result = 0;
			break;
		case SSL_ERROR_SYSCALL:
			// Neither node sends close_notify. A stream that is cut short is still a prefix of the changes.
			result = -tls->buffer.read_error;
			break;
		default:
			result = -EBADMSG;
		}
	}
	// Sends the answer to a key update, if OpenSSL made one. If that fails, the peer's last messages can still be
	// read, so it is an error only at the end of the stream.
	if (tls_buffer_flush(&tls->buffer) && result == 0)
		result = -ECONNRESET;
	return result;
}
