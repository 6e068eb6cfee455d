// SPDX-License-Identifier: Apache-2.0
// Reads the stream on the secondary: checks its frames and applies them one after the other.
#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include "receiver.h"

// One read takes at most this many bytes: exactly two frames of a large write. Their data are then still in the CPU's
// cache when the receiver writes them to the file. And take_in() need not move a part of a third frame to the start of
// the buffer.
#define READ_BYTES (2 * (WIRE_CHUNK + sizeof(struct frame)))
#define ACK_EVERY  (1 << 20) // after this many applied bytes an ack is sent, even if no program waits
#define FRAME_COST 4096	     // added to each frame's size for ACK_EVERY: small frames take time, too

int receiver_fail(struct receiver *receiver, int code, const char *why)
{
	if (!receiver->result->code) {
		receiver->result->code = code;
		snprintf(receiver->result->text, sizeof(receiver->result->text), "%s", why);
	}
	return -code;
}

// Fails the stream with EBADMSG. `wrong` is a text of wire_check() or wire_check_payload().
static int refuse_frame(struct receiver *receiver, const char *wrong)
{
	char why[160];

	snprintf(why, sizeof(why), "this node refused damaged or invalid data from the primary (%s)", wrong);
	return receiver_fail(receiver, EBADMSG, why);
}

// Tells the primary that all frames so far are applied, unless it was told already. 0 or -errno.
static int acknowledge(struct receiver *receiver, struct intake *intake)
{
	intake->ack_wanted = false;
	intake->unacked = 0;
	if (atomic_load(&receiver->acked) == receiver->result->seq)
		return 0;
	note_acked(receiver, receiver->result->seq);
	return send_ack(receiver, ACK_APPLIED, receiver->result->seq, 0, 0);
}

// Returns whether to acknowledge the frame as soon as it is applied. A sync gets its own ack when the disk has done it.
static bool wants_ack(const struct frame *frame)
{
	return frame->flags & WIRE_WANT_ACK && frame->op != WIRE_SYNC && frame->op != WIRE_SYNCFS;
}

static bool is_full(int error)
{
	return error == -ENOSPC || error == -EDQUOT;
}

// Waits up to 200 ms, and returns whether the primary has closed the connection or this process is to end.
static bool is_over(struct receiver *receiver)
{
	struct pollfd waiting[2] = {{.fd = receiver->transport.fd, .events = POLLRDHUP},
				    {.fd = receiver->config->stop_fd, .events = POLLIN}};

	return poll(waiting, 2, 200) > 0;
}

// Applies a frame. While the disk is full, tries the frame again until there is room, or until is_over().
// Applications on the primary wait meanwhile. No frame is skipped, so this replica stays consistent, and may be
// promoted.
static int apply_when_room(struct receiver *receiver, struct intake *intake, const struct frame *frame,
			   const char *payload)
{
	int error = apply_frame(receiver, frame, payload);

	if (is_full(error))
		acknowledge(receiver, intake);
	while (is_full(error) && !wait_pausable(receiver, is_over)) {
		send_ack(receiver, ACK_ALIVE, atomic_load(&receiver->acked), frame->op, -error);
		error = apply_frame(receiver, frame, payload);
	}
	return error;
}

// Checks one frame's payload and applies the frame. A failure to apply it is sent to the primary, and ends the stream.
static int apply_one(struct receiver *receiver, struct intake *intake, const struct frame *frame, const char *payload)
{
	const char *wrong = wire_check_payload(frame, payload, receiver->config->stream_id);
	char why[160];
	int error;

	if (wrong)
		return refuse_frame(receiver, wrong);
	error = apply_when_room(receiver, intake, frame, payload);
	if (error == -EIO)
		distrust_replica(receiver);
	if (error) {
		acknowledge(receiver, intake);
		send_ack(receiver, ACK_ERROR, frame->seq, frame->op, -error);
		snprintf(why, sizeof(why), "this node could not %s: %s", wire_op_text(frame->op), strerror(-error));
		return receiver_fail(receiver, -error, why);
	}
	receiver->result->seq = frame->seq;
	intake->unacked += FRAME_COST + frame->size;
	intake->ack_wanted |= wants_ack(frame);
	return 0;
}

// Checks and applies all whole frames in the buffer, and acknowledges them if that is due. 0 or -errno.
static int apply_all(struct receiver *receiver, struct intake *intake)
{
	while (intake->end - intake->start >= sizeof(struct frame)) {
		struct frame frame;
		const char *wrong;
		int error;

		memcpy(&frame, intake->buffer + intake->start, sizeof(frame));
		wrong = wire_check(&frame, receiver->result->seq + 1, receiver->config->epoch);
		if (wrong)
			return refuse_frame(receiver, wrong);
		if (intake->end - intake->start < sizeof(frame) + frame.size)
			break;
		error = apply_one(receiver, intake, &frame, intake->buffer + intake->start + sizeof(frame));
		if (error)
			return error;
		intake->start += sizeof(frame) + frame.size;
		if (frame.op == WIRE_SYNC)
			wait_pausable(receiver, sync_if_behind);
	}
	if ((intake->ack_wanted || intake->unacked >= ACK_EVERY) && acknowledge(receiver, intake))
		return receiver_fail(receiver, ECONNRESET, "the connection to the primary broke");
	return 0;
}

// Waits for more of the stream, and after 2 ms without any acknowledges what was applied. Returns 1 to go on, 0 if
// asked to end, else -errno.
static int wait_for_more(struct receiver *receiver, struct intake *intake)
{
	struct pollfd waiting[2] = {{.fd = receiver->transport.fd, .events = POLLIN},
				    {.fd = receiver->config->stop_fd, .events = POLLIN}};
	bool owes_ack = atomic_load(&receiver->acked) != receiver->result->seq;
	int ready = poll(waiting, 2, owes_ack ? 2 : 200);

	if (ready < 0)
		return errno == EINTR ? 1 : receiver_fail(receiver, errno, "waiting for the primary failed");
	if (waiting[1].revents)
		return 0;
	if (ready == 0 && owes_ack && acknowledge(receiver, intake))
		return receiver_fail(receiver, ECONNRESET, "the connection to the primary broke");
	return 1;
}

// Reads from the primary once, and applies the whole frames. Returns 1 to go on, 0 at the end of the stream, -EAGAIN if
// nothing has arrived. Another negative number: the stream has failed, and receiver->result says why.
static int take_in(struct receiver *receiver, struct intake *intake)
{
	size_t room;
	ssize_t got;

	if (intake->start == intake->end) {
		intake->start = intake->end = 0;
	} else if (INTAKE_BYTES - intake->start < sizeof(struct frame) + WIRE_PAYLOAD) {
		memmove(intake->buffer, intake->buffer + intake->start, intake->end - intake->start);
		intake->end -= intake->start;
		intake->start = 0;
	}
	room = INTAKE_BYTES - intake->end;
	got = transport_receive(&receiver->transport, intake->buffer + intake->end,
				room < READ_BYTES ? room : READ_BYTES);
	if (got == -EAGAIN)
		return -EAGAIN;
	if (got < 0)
		return receiver_fail(receiver, (int)-got, "the connection to the primary broke");
	if (got == 0)
		return intake->start == intake->end
			   ? 0
			   : receiver_fail(receiver, EBADMSG,
					   "the connection to the primary ended in the middle of a change");
	intake->end += (size_t)got;
	return apply_all(receiver, intake) ? -1 : 1;
}

bool receiver_take_in(struct receiver *receiver)
{
	int result = apply_when_unpaused(receiver, take_in);

	return (result == -EAGAIN ? wait_for_more(receiver, &receiver->intake) : result) == 1;
}
