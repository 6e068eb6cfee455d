// SPDX-License-Identifier: Apache-2.0
// Gives this node's network stack the SYNs that the packet filter kept for a takeover (ebpf/replay.h).
#ifndef FARM_SYNS_H
#define FARM_SYNS_H

struct farm_programs {
	int filter, explain, replay; // descriptors of the programs with these names
};

// Adds `bytes` at `at` to an Internet checksum, as big-endian 16-bit words.
static uint64_t add_words(uint64_t sum, const uint8_t *at, uint32_t bytes)
{
	for (; bytes > 1; bytes -= 2, at += 2)
		sum += (uint32_t)at[0] << 8 | at[1];
	return bytes ? sum + ((uint32_t)at[0] << 8) : sum;
}

// Folds the carries of an Internet checksum into 16 bits.
static uint16_t fold(uint64_t sum)
{
	while (sum >> 16)
		sum = (sum & 0xffff) + (sum >> 16);
	return sum;
}

enum {
	ETHERNET_TYPE = 12,
	IPV6_HEADER = 40,
	TCP_HEADER = 20,
	TCP_CHECKSUM = 16,
};

// Makes a SYN ready for the stack. 0 if the stack must not have it.
//
// Guests and containers of this host leave the checksum to the network card, so their SYNs hold only the sum of the
// pseudo header. This completes such a sum. A SYN with any other wrong sum is refused. So is a SYN with data (TCP Fast
// Open): the node that died may have carried out already what the data ask for. The client sends it again by itself.
static int mend_syn(uint8_t *frame, uint32_t length)
{
	uint32_t at = ETHERNET_TYPE, ip, tcp, bytes, addresses;
	uint64_t pseudo;
	uint16_t sum;

	while (at + 6 < length &&
	       ((frame[at] == 0x81 && !frame[at + 1]) || (frame[at] == 0x88 && frame[at + 1] == 0xa8)))
		at += 4;
	ip = at + 2;
	if (ip + IPV6_HEADER > length)
		return 0;
	if (frame[at] == 0x08) {
		tcp = ip + (frame[ip] & 15) * 4;
		bytes = (frame[ip + 2] << 8 | frame[ip + 3]) - (tcp - ip);
		addresses = ip + 12;
	} else {
		tcp = ip + IPV6_HEADER;
		bytes = frame[ip + 4] << 8 | frame[ip + 5];
		addresses = ip + 8;
	}
	if (bytes < TCP_HEADER || bytes > length || tcp + bytes > length || bytes != (frame[tcp + 12] >> 4) * 4u)
		return 0;
	pseudo = add_words(IPPROTO_TCP + bytes, frame + addresses, frame[at] == 0x08 ? 8 : 32);
	if (fold(add_words(pseudo, frame + tcp, bytes)) == 0xffff)
		return 1;
	if ((frame[tcp + TCP_CHECKSUM] << 8 | frame[tcp + TCP_CHECKSUM + 1]) != fold(pseudo))
		return 0;
	frame[tcp + TCP_CHECKSUM] = frame[tcp + TCP_CHECKSUM + 1] = 0;
	sum = ~fold(add_words(pseudo, frame + tcp, bytes));
	frame[tcp + TCP_CHECKSUM] = sum >> 8;
	frame[tcp + TCP_CHECKSUM + 1] = sum;
	return 1;
}

// Copies a slot of the ring. 0 if the filter wrote to it meanwhile: farm_keep_syn() in ebpf/replay.h sets `at_ns` to 0
// before it writes a slot, and to the time afterwards. So a copy is whole if `at_ns` is the same before and after.
static int copy_syn(struct farm_syn *syn, const struct farm_syn *slot)
{
	uint64_t at_ns = __atomic_load_n(&slot->at_ns, __ATOMIC_ACQUIRE);

	*syn = *slot;
	__atomic_thread_fence(__ATOMIC_ACQUIRE);
	return at_ns && __atomic_load_n(&slot->at_ns, __ATOMIC_RELAXED) == at_ns;
}

// Returns the number, for farm_replay_syns(), of the oldest SYN that came at `since_ns` (CLOCK_BOOTTIME) or later.
static uint64_t farm_first_syn(const void *memory, uint64_t since_ns)
{
	const struct farm_syns *syns = memory;
	uint64_t next = __atomic_load_n(&syns->next, __ATOMIC_ACQUIRE), at = next, at_ns;

	for (; at && next - at < FARM_SYN_SLOTS; at--) {
		at_ns = __atomic_load_n(&syns->slots[(at - 1) % FARM_SYN_SLOTS].at_ns, __ATOMIC_ACQUIRE);
		if (at_ns && at_ns < since_ns)
			break;
	}
	return at;
}

// Runs one of the filter's programs on a SYN. For farm_explain(), returns the enum farm_reason.
static int classify_syn(int program_fd, struct farm_syn *syn)
{
	struct xdp_md context = {.data_end = syn->length, .ingress_ifindex = syn->ifindex};
	LIBBPF_OPTS(bpf_test_run_opts, options, .data_in = syn->frame, .data_size_in = syn->length, .ctx_in = &context,
		    .ctx_size_in = sizeof(context));

	return bpf_prog_test_run_opts(program_fd, &options) ? FARM_NOT_VIP : options.retval >> 8 & 0xff;
}

// Gives the stack at most `most` unanswered SYNs, from number `at` on. `bitmaps`: the buckets that count, one bit for
// each `place`. Each call into the kernel handles one SYN and runs the stack before it returns, so no queue overflows.
// Returns the number to go on with, or 0 if none is left.
//
// A filter in a driver does not see what the stack gets here. If our application is gone, too, the stack would refuse
// clients whom another node can serve (ebpf/guard.h). So `explain` is asked first. Only the first SYN without a
// listener is run through the filter, which raises the alarm. In delivery `directed` the filter would store each such
// SYN again, and the replay would never end.
static uint64_t farm_replay_syns(const struct farm_programs *programs, void *memory, const uint8_t *bitmaps,
				 uint64_t at, uint32_t most, uint32_t *answered)
{
	struct farm_syns *syns = memory;
	uint64_t next = __atomic_load_n(&syns->next, __ATOMIC_ACQUIRE);
	struct farm_syn syn;
	int refused = 0, reason;

	*answered = 0;
	for (; at < next && most; at++) {
		struct farm_syn *slot = &syns->slots[at % FARM_SYN_SLOTS];

		if (!copy_syn(&syn, slot) || syn.answered || !(bitmaps[syn.place >> 3] >> (syn.place & 7) & 1) ||
		    syn.length > FARM_SYN_BYTES || !mend_syn(syn.frame, syn.length))
			continue;
		struct __sk_buff context = {.cb = {syn.place, syn.ifindex}};
		LIBBPF_OPTS(bpf_test_run_opts, options, .data_in = syn.frame, .data_size_in = syn.length,
			    .ctx_in = &context, .ctx_size_in = sizeof(context));

		most--;
		reason = classify_syn(programs->explain, &syn);
		if (reason == FARM_DROP_FRESH_UNKNOWN ||
		    reason == FARM_SENT_TO_PREVIOUS) // the old owner has answered it
			continue;
		// Only the node that the client sends to sees whether this SYN is answered, so only that one sends it
		// on.
		if (reason == FARM_SENT_TO_OWNER && syn.was_sent_on) {
			slot->answered = 1;
			continue;
		}
		if (reason == FARM_DROP_BLOCKED || reason == FARM_DROP_OVER_LIMIT)
			continue;
		if (reason == FARM_DROP_NO_LISTENER) {
			if (!refused++)
				classify_syn(programs->filter, &syn);
			continue;
		}
		if (!bpf_prog_test_run_opts(programs->replay, &options) && !options.retval) {
			slot->answered = 1;
			++*answered;
		}
	}
	return at < next ? at : 0;
}

#endif
