// SPDX-License-Identifier: Apache-2.0
// Hashes with libxxhash.
#include <string.h>
#if defined(__x86_64__)
#include <xxh_x86dispatch.h> // the fastest variant of this processor, chosen at run time
#endif
#include "api.h"
#include "digest.h"

static const unsigned char zeros[BLOCK_SIZE];

static struct digest from_xxh(XXH128_hash_t hash)
{
	return (struct digest){.low = hash.low64, .high = hash.high64};
}

void secret_make(struct secret *secret, const void *seed, size_t length)
{
	// A hash in counter mode, because XXH3_generateSecret() is newer than some distributions' library.
	for (uint64_t i = 0; i < SECRET_SIZE / 16; i++) {
		XXH128_hash_t first = XXH3_128bits_withSeed(seed, length, i + 1);

		memcpy(secret->bytes + 16 * i, &first, 16);
	}
}

struct digest digest_of(const struct secret *secret, const void *data, size_t length)
{
	return from_xxh(XXH3_128bits_withSecret(data, length, secret->bytes, SECRET_SIZE));
}

struct checksum_hash checksum_digest(const char *secret, const char *data, uint64_t length)
{
	struct digest digest = digest_of((const struct secret *)secret, data, length);

	return (struct checksum_hash){.low = digest.low, .high = digest.high};
}

int block_is_zero(const void *data, size_t length)
{
	const unsigned char *bytes = data;

	return length == 0 || (bytes[0] == 0 && memcmp(bytes, zeros, length < BLOCK_SIZE ? length : BLOCK_SIZE) == 0);
}

int digest_begin(struct digest_stream *stream, const struct secret *secret)
{
	stream->state = XXH3_createState();
	if (!stream->state)
		return -1;
	XXH3_128bits_reset_withSecret(stream->state, secret->bytes, SECRET_SIZE);
	return 0;
}

void digest_more(struct digest_stream *stream, const void *data, size_t length)
{
	XXH3_128bits_update(stream->state, data, length);
}

struct digest digest_end(struct digest_stream *stream)
{
	struct digest result = from_xxh(XXH3_128bits_digest(stream->state));

	XXH3_freeState(stream->state);
	return result;
}
