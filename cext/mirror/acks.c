// SPDX-License-Identifier: Apache-2.0
// Acknowledgements from the secondary to the primary. Several threads send them.
#define _GNU_SOURCE
#include <errno.h>
#include "receiver.h"

// Sends one acknowledgement to the primary. Returns 0 or -errno; -ETIMEDOUT if the socket takes nothing for 10 s.
int send_ack(struct receiver *receiver, int kind, uint64_t seq, int op, int code)
{
	struct ack ack = {.magic = ACK_MAGIC, .kind = (uint16_t)kind, .op = (uint16_t)op, .code = code, .seq = seq};
	size_t sent = 0;
	int error = 0;

	ack.sum = wire_ack_sum(receiver->config->stream_id, &ack);
	atomic_fetch_add(&receiver->acks_sent, 1);
	HOLD_LOCK(&receiver->send_lock);
	while (!error && (sent < sizeof(ack) || transport_pending(&receiver->transport))) {
		struct iovec part = {(char *)&ack + sent, sizeof(ack) - sent};
		ssize_t n = transport_send(&receiver->transport, &part, 1);

		if (n < 0)
			error = (int)n;
		else if (n == 0 && (sent < sizeof(ack) || transport_pending(&receiver->transport)))
			error = transport_wait(&receiver->transport, POLLOUT, 10000) == 1 ? 0 : -ETIMEDOUT;
		else
			sent += (size_t)n;
	}
	return error;
}

// Raises `receiver->acked` to `seq`, unless it is higher already.
void note_acked(struct receiver *receiver, uint64_t seq)
{
	uint64_t before = atomic_load(&receiver->acked);

	while (before < seq && !atomic_compare_exchange_weak(&receiver->acked, &before, seq))
		;
}
