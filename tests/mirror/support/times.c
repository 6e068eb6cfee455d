// SPDX-License-Identifier: Apache-2.0
// Runs times_send_all() on many files, while a program changes each file again as soon as its time was taken.
// Prints how many files had their time sent exactly once.
#include "../../../cext/mirror/times.c"
#include <stdio.h>

#define FILES 70000

static struct inode files[FILES];
static int sent[FILES];

int inode_get(struct mirror *fs, struct inode *inode)
{
	sent[inode - files]++;
	times_note(fs, inode);
	return -1;
}

void inode_put(struct inode *inode, int fd)
{
}

void inode_retire(struct mirror *fs, struct inode *inode)
{
}

int main(void)
{
	static struct mirror fs = {.state = MIRROR_PAIRED, .times_end = &fs.times};
	int once = 0;

	for (int i = 0; i < FILES; i++)
		times_note(&fs, &files[i]);
	times_send_all(&fs);
	for (int i = 0; i < FILES; i++)
		once += sent[i] == 1;
	printf("%d of %d", once, FILES);
}
