/* Look-ups in the flow table, which heddle writes through a shared mapping. `dataplane/src/flows/table.rs` describes
 * it. */
#pragma once
#include "generated/flow_table.h"
#include "generated/loader.h"
#include "generated/offload.h"
#include "tc.h"

/* The indices of `addresses` in `struct fields`. */
enum { SOURCE, DESTINATION };

/* In place of a slot: the packet goes to a worker. */
#define MISS 0xffffffffu

/* Whether the daemon has stopped renewing the lease. */
INLINE int is_daemon_down(const struct table *table, u64 now)
{
    u64 lease = table->lease_ns;
    return lease && now + LEASE_NS - DAEMON_TIMEOUT_NS > lease;
}

/* 1 if a difference is negative, and otherwise 0. The barrier keeps the compiler from turning it into a branch. */
INLINE u64 is_negative(u64 difference)
{
    barrier_var(difference);
    return difference >> 63;
}

/* 1 if `first <= port < end`, and otherwise 0. */
INLINE u64 is_in_range(u64 port, u64 first, u64 end)
{
    return is_negative(first - 1 - port) & is_negative(port - end);
}

/* 1 if a flow has ended with the daemon, and otherwise 0. */
INLINE u64 lacks_daemon(const struct table *table, const struct flow *flow, u64 now)
{
    return flow->notes.flags / NOTE_NEEDS_DAEMON & is_negative(table->lease_ns - (now + LEASE_NS - DAEMON_TIMEOUT_NS));
}

INLINE void *single_entry(void *map)
{
    u32 zero = 0;
    return bpf_map_lookup_elem(map, &zero);
}

INLINE u64 mix_hash(u64 hash, u64 word)
{
    hash = (hash ^ word) * HASH_MULTIPLIER;
    return hash ^ hash >> 32;
}

/* The hash of a flow with wildcard ports. The ports in `key` must be zero. */
INLINE u64 hash_fields(const struct table *table, const struct fields *key)
{
    u64 hash = table->seed;
    for (u32 word = 0; word < ARRAY_SIZE(key->words); word++)
        hash = mix_hash(hash, key->words[word]);
    return hash;
}

/* The hash without the DSCP. A connection has one flow per direction, which workers find whatever its DSCP is. */
INLINE u64 hash_unmarked(const struct table *table, struct fields *key, u64 pair)
{
    u8 dscp = key->dscp;
    if (!dscp)
        return pair;
    key->dscp = 0;
    u64 hash = hash_fields(table, key);
    key->dscp = dscp;
    return hash;
}

/* Masks an index at its use. Linux 6.1's verifier forgets bounds that the compiler knows, such as those of a spilled
 * value. */
INLINE u64 mask_index(u64 power_of_two, u64 index)
{
    barrier_var(index);
    return index & (power_of_two - 1);
}

/* The map's value has fewer slots than `struct table` on a kernel that limits its size. */
INLINE u64 mask_slot(u64 slot)
{
    return mask_index(SLOTS, slot & LOADED(SLOT_MASK));
}

INLINE u32 first_slot(u64 hash)
{
    return mask_slot(FIELD_GET(HASH_SLOT, hash)) & ~(BUCKET_SLOTS - 1);
}

INLINE struct flow *flow_at(struct table *table, u32 slot)
{
    return &table->slots[mask_slot(slot)];
}

/* The slot of the live flow with a hash.
 *
 * A worker writes a flow first and its tag last. The slot is computed from the loaded tag, so that this data dependency
 * orders the reads of the flow after it. The flow can be retired at any time, and still forwards this packet: the
 * control thread frees its slot only after a grace period (`LINGER_NS` in `pipelines/src/offload/sweep.rs`). */
INLINE u32 find_hash(struct table *table, u64 hash)
{
    u32 bucket = first_slot(hash);
    u64 wanted = FIELD_PREP(TAG_HASH, hash) | FIELD_PREP(TAG_STATE, TAG_LIVE);
    u64 tag = 0;
    for (u32 way = 0; way < BUCKET_SLOTS && (tag & ~TAG_WAY) != wanted; way++)
        tag = *(volatile u64 *)&table->tags[bucket + way];
    return (tag & ~TAG_WAY) == wanted ? bucket + FIELD_GET(TAG_WAY, tag) : MISS;
}

INLINE u32 find(struct table *table, const struct fields *key, u64 hash)
{
    u32 slot = find_hash(table, hash);
    if (slot == MISS)
        return MISS;
    const struct fields *matched = &flow_at(table, slot)->decision.matched;
    u64 difference = 0;
    for (u32 word = 0; word < ARRAY_SIZE(key->words); word++)
        difference |= matched->words[word] ^ key->words[word];
    return difference ? MISS : slot;
}

INLINE struct backlog *backlog(struct table *table, u32 device, u64 hash)
{
    u64 index = device * BACKLOG_COLUMNS + FIELD_GET(HASH_BACKLOG_COLUMN, hash);
    return &table->backlogs[mask_index(ARRAY_SIZE(table->backlogs), index)];
}

/* Whether forwarding now might overtake earlier packets of a flow that are queued for the slow path.
 *
 * A worker counts a packet only after it has sent it on, so a stale `forwarded` just sends one more packet to the
 * worker. The difference is negative if the control thread has written off packets that a worker then counted. */
INLINE int is_waiting(const struct backlog *backlog)
{
    return (long long)(backlog->missed - backlog->forwarded) > 0;
}
