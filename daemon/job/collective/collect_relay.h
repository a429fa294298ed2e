/*
 * What each node of many has for each other, as long as it is little: it takes two steps through
 * the teams of core/types/teams.h, so that a node sends and receives some 2 sqrt(n) messages
 * instead of 2 n.
 *
 *     1. to each mate goes what is for those whose slices the mate covers;
 *     2. that one sends each of them what it has got for it from the whole team.
 *
 * Bytes go twice, and nothing is added on the way: who gets them sums in the order of nodes, and
 * has the bits of the direct way. Sender and receiver know how long what they have for each other
 * is, so that both know which way it goes; whoever passes it on is told by a table before it.
 *
 * No window: all that can come is expected, and has its memory, before anybody sends.
 */
#ifndef SEQSYNC_IO_COLLECT_RELAY_H
#define SEQSYNC_IO_COLLECT_RELAY_H

#include "daemon/job/collective/collect_work.h"

struct collect_relay;

/* For the nodes of a group that form teams. -ENOMEM. */
int collect_relay_new(struct collect_work *work, struct collect_relay **ret);
/* Accepts NULL. */
void collect_relay_free(struct collect_relay *relay);

/* Whether it takes what this node gives another, or gets from it; by place. The stream's spans are
 * its own then. To be asked of every stream before the relay is opened. */
bool collect_relay_takes(struct collect_relay *relay, const struct collect_stream *stream,
                         uint32_t from, uint32_t to);

/* Memory that it needs, in whole cache lines, and, with that, what it expects. -ENOMEM. */
size_t collect_relay_bytes(struct collect_relay *relay);
int collect_relay_open(struct collect_relay *relay, uint8_t *memory);
void collect_relay_forget(const struct collect_relay *relay);

/* All members have come; a message of COLLECT_PART_RELAY has, from a node given by its place. */
void collect_relay_go(struct collect_relay *relay);
void collect_relay_arrived(struct collect_relay *relay, uint32_t node, uint64_t bytes);

/* Whether this node's part is done; what came is taken. */
bool collect_relay_is_done(const struct collect_relay *relay);

/* Whether it brings what this node sums. */
bool collect_relay_sums(const struct collect_relay *relay);

/* Place of a node that it waits for, in the first step or, @passed_on, in the second; this one, if
 * for none. */
uint32_t collect_relay_waits_for(const struct collect_relay *relay, bool passed_on);

#endif
