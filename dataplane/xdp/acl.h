/* Tracks the connections of a service flow in the conntrack table of ACLs, as `track_flow` in `pipelines/src/acl` does. No rule is
 * evaluated here: a flow has the pipeline's verdict, which is the same for every client port. `dataplane/src/flows/acl.rs` has the same layout. */
#pragma once
#include "conntrack.h"

enum { MAP_RINGBUF = 27, NO_WAKEUP = 1 };
static long (*const ringbuf_output)(const void *ring, const void *data, u64 size, u64 flags) = (void *)130;

/* `SharedLines::HEADER_LINES`, and the layout of `conntrack/meter.rs`. */
enum { HEADER_LINES = 64, METERS_PER_LINE = 4 };

/* The ACL at one end of a service flow. The receiver's follows the sender's. */
enum { SENDER, RECEIVER };

struct acl {
    /* The conntrack entry of its connections, with zero as the client's port. All zero if that end has no ACL. */
    u64 connection[LINE_WORDS];
    u64 is_logged;
    /* The new connections, those of them that got a new entry, and those for which the log had no room. */
    u64 opened, inserted, unlogged;
    u64 unused[4];
};

struct log_event {
    u64 time_ns, previous_bytes[2];
    u32 slot;
    u16 acl, client_port;
};

/* The loader substitutes these maps, if the programs use them. */
SECTION("maps") struct map acl_lines = {MAP_ARRAY, 4, 8 * LINE_WORDS, 1, MMAPABLE};
SECTION("maps") struct map meters = {MAP_ARRAY, 4, 8 * LINE_WORDS, 1, MMAPABLE};
SECTION("maps") struct map acls = {MAP_ARRAY, 4, sizeof(struct acl), 1, MMAPABLE};
SECTION("maps") struct map acl_log = {MAP_RINGBUF, 0, 0, 1 << 16, 0};

/* A TCP packet of a service flow. */
struct segment {
    u32 client_port, tcp_flags, is_reply;
    /* Whether its connection has flows of its own, in the other direction or for another DSCP. */
    u32 has_own_flows;
};

/* Whether a packet has to follow the events that its connection's own flows have recorded. Only the data and FINs of an established
 * connection have the same effect in any order. */
INLINE int depends_on_order(const struct conntrack *conntrack, u64 state, u32 tcp_flags)
{
    return tcp_flags & (SYN | RST) || !is_established(conntrack, state);
}

INLINE int is_opening(const struct segment *segment)
{
    return !segment->is_reply && (segment->tcp_flags & (SYN | ACK | RST | FIN)) == SYN;
}

/* The bytes that the endpoint of a slot's connection has sent and received. */
INLINE u64 *meter_of(u32 slot)
{
    u32 number = HEADER_LINES + slot / METERS_PER_LINE;
    u64 *line = map_lookup(&meters, &number);
    return line ? line + 2 * mask_index(METERS_PER_LINE, slot) : 0;
}

/* The result of `pass_acl` for an end without an ACL. No meter has this number. */
#define NO_SLOT (MISS - 1)

INLINE void add_bytes(u32 slot, const int end, u32 bytes)
{
    u64 *meter = meter_of(slot);
    if (meter)
        __sync_fetch_and_add(&meter[end], bytes);
}

INLINE void report_connection(struct acl *acl, u32 number, u32 slot, u32 client_port)
{
    __sync_fetch_and_add(&acl->opened, 1);
    u64 *meter = meter_of(slot);
    if (!acl->is_logged || !meter)
        return;
    struct log_event event = {.time_ns = nanoseconds(), .slot = slot, .acl = number, .client_port = client_port};
    event.previous_bytes[SENDER] = __sync_lock_test_and_set(&meter[SENDER], 0);
    event.previous_bytes[RECEIVER] = __sync_lock_test_and_set(&meter[RECEIVER], 0);
    if (ringbuf_output(&acl_log, &event, sizeof event, NO_WAKEUP))
        __sync_fetch_and_add(&acl->unlogged, 1);
}

/* The hash of an ACL's entry, or of the entry that a connection in the opposite direction would have. */
INLINE u64 hash_entry(const struct conntrack *conntrack, const u64 connection[LINE_WORDS], const int is_opposite)
{
    const struct socket client = {connection[0], connection[1], connection[6] >> 48};
    const struct socket server = {connection[2], connection[3], (u16)(connection[6] >> 32)};
    const struct tuple tuple = {is_opposite ? server : client, is_opposite ? client : server, (u16)connection[6]};
    return hash_tuple(conntrack, &tuple, &tuple.server, 0);
}

/* Passes a packet through the ACL with this number. Returns the slot of its entry, NO_SLOT, or MISS. A worker may repeat what this has
 * done, as for a retransmission. */
INLINE u32 pass_acl(const struct conntrack *conntrack, u32 number, const struct segment *segment)
{
    struct acl *acl = map_lookup(&acls, &number);
    if (!acl)
        return MISS;
    if (!acl->connection[7])
        return NO_SLOT;
    u64 connection[LINE_WORDS];
    __builtin_memcpy(connection, acl->connection, sizeof connection);
    connection[6] |= (u64)segment->client_port << 48;
    u64 hash = hash_entry(conntrack, connection, 0);
    u64 word = find_slot(conntrack, hash, 0);
    if (word) {
        u64 state = live_state(conntrack, word);
        if (!state || (segment->has_own_flows && depends_on_order(conntrack, state, segment->tcp_flags)))
            return MISS;
        state = update_connection(conntrack, word, state, connection, segment->is_reply, segment->tcp_flags);
        if (!state)
            return MISS;
        if (!is_opening(segment) || !is_closed(conntrack, state))
            return slot_number(conntrack, word);
    } else {
        if (segment->has_own_flows || !is_opening(segment) || find_slot(conntrack, hash_entry(conntrack, connection, 1), 0))
            return MISS;
        /* Without NAT, both directions have the same tuple. */
        word = insert_connection(conntrack, hash, hash | REPLY_HASH, connection);
        if (!word)
            return MISS;
        __sync_fetch_and_add(&acl->inserted, 1);
    }
    u32 slot = slot_number(conntrack, word);
    report_connection(acl, number, slot, segment->client_port);
    return slot;
}
