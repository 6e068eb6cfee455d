// SPDX-License-Identifier: Apache-2.0
// What the secondary's receiver and the primary's data path share, so that their replica can be cloned (pause.c).
#ifndef FARM_MIRROR_PAUSE_H
#define FARM_MIRROR_PAUSE_H

#include <stdbool.h>
#include <stdint.h>

// Makes is_paused() true for `ms` from now on. 0 ends the pause.
void set_pause(uint32_t ms);
// Returns whether a pause lasts, and clears one that has run out.
bool is_paused(void);
// Notes for receiver_written() that this range of some file has changed.
void note_written(uint64_t offset, uint64_t length);

#endif
