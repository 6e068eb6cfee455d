// SPDX-License-Identifier: Apache-2.0
// Starts and ends the secondary's receiver.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include "../bulk.h"
#include "receiver.h"

int receiver_run(const struct receiver_config *config, struct receiver_result *result)
{
	struct receiver receiver = {.config = config, .result = result, .root = -1};
	int error = -ENOMEM;

	memset(result, 0, sizeof(*result));
	receiver.transport = (struct transport){config->fd, config->tls};
	pthread_mutex_init(&receiver.send_lock, NULL);
	transport_prepare(config->fd);
	receiver.intake = (struct intake){.buffer = bulk_alloc(INTAKE_BYTES)};
	if (receiver.intake.buffer)
		error = inode_thread_start();
	if (!error)
		error = fids_start(&receiver);
	if (!error)
		error = threads_start(&receiver);
	if (error) {
		char why[160];

		snprintf(why, sizeof(why), "this node cannot begin to receive changes: %s", strerror(-error));
		receiver_fail(&receiver, -error, why);
	} else {
		threads_run(&receiver);
	}
	inode_act_as(0, 0, 022);
	if (receiver.helper_count)
		threads_end(&receiver);
	fids_free(&receiver);
	free(receiver.intake.buffer);
	transport_shutdown(&receiver.transport);
	return result->code;
}
