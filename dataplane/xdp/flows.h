/* The flow table, which heddle writes through a shared mapping. `dataplane/src/flows` has the same layout, and describes it. */
#pragma once
#include "tc.h"

enum { SLOTS = 1 << 16, WAYS = 8, BACKLOG_ROWS = 128, BACKLOG_COLUMNS = 256, PARENTS = 64, WORDS = 10 };

/* A slot's tag word holds the flow's hash, the slot's position in its bucket, and its state. */
enum { STATE_BITS = 2, STATE_MASK = 3, LIVE = 2, WAY_MASK = (WAYS - 1) << STATE_BITS };
enum { HASH_SHIFT = 8 };

/* Added to the index of a device in the host's namespace. Other devices are in heddle's own. */
#define ON_HOST 0x80000000u
/* Added along with ON_HOST for a network's parent device. Packets are redirected to its egress instead of its ingress. */
#define PARENT 0x40000000u

#define TUNNELLED 0x80000000u

union fields {
    struct {
        u32 device;
        u32 ports;
        u32 macs[3];
        u8 is_v6, protocol, dscp, zero;
        u32 source[4], destination[4];
        /* On the VXLAN device: the other host, with IPv4 mapped into IPv6, and the VNI plus TUNNELLED. */
        u32 peer[4], vni;
        /* On a parent: the VLAN tag as it is on the wire, or zero. */
        u32 tag;
    };
    u64 words[WORDS];
};

enum { REWRITES = 1, TRANSLATES = 2, DECREMENTS_TTL = 4 };

/* When a flow starts to match, or the kind of a service flow. */
enum { AFTER_BACKLOG, AT_ONCE, WITH_SYN_ACK, STATELESS = 8, LOOKUP, TRACKED };

/* The packets that conntrack has not seen yet: any without FIN, any with it, and the SYN-ACK of the other direction. */
enum { NEW_DATA = 1 << 8, NEW_FIN = 1 << 9, NEW_SYN_ACK = 1 << 10 };

struct flow {
    union fields match, result;
    /* A SYN may offer `mss` at most. */
    u16 mtu, mss;
    u32 flags;
    /* The amounts that NAT adds to the ones' complement sums of the addresses and of the ports. */
    u32 address_sum, port_sum;
    u64 packets, bytes, admission;
    /* For a connection's flow: the NEW_ bits, and FIN once a TCP FIN has passed. */
    u64 events;
    u64 notes[2];
    /* The time of its last packet, as the daemon has seen it. Once the lease has expired, the programs write it. */
    u64 used_ns;
    u64 user_flags;
    union {
        /* For WITH_SYN_ACK: the flow of the client's packets. */
        struct {
            u64 request_slot, request_tag;
        };
        /* For LOOKUP: the network's number, and the number of a Maglev table or the selector of the only backend. */
        struct {
            u64 segment, backends;
        };
        /* For TRACKED: the last word of its NAT entries. For that and STATELESS: the number of the sender's ACL, or zero if neither
         * end has one. */
        struct {
            u64 last_word, acl;
        };
    };
};

struct backlog {
    u64 missed, forwarded;
};

/* This host's end of the tunnels. */
struct underlay {
    u32 address[4];
    /* The TAP that takes the VXLAN device's misses, and the UDP port in network order. */
    u64 tap;
    u32 port, unused;
};

struct table {
    /* The daemon renews the lease at least once a second. Zero ends all flows. */
    u64 lease_ns;
    u64 seed, transit_inner, transit_outer;
    struct underlay underlay;
    /* The parents whose tc program has not run after their socket filter. */
    u64 bypassed[PARENTS];
    u64 tags[SLOTS];
    struct backlog backlogs[BACKLOG_ROWS * BACKLOG_COLUMNS];
    struct flow flows[SLOTS];
};

#define SECOND 1000000000ull
/* `LEASE_NS` in `pipelines/src/offload/outage.rs`. */
#define LEASE_NS (30 * SECOND)

/* Whether the daemon has not renewed the lease for two seconds. */
INLINE int is_daemon_down(const struct table *table, u64 now)
{
    u64 lease = table->lease_ns;
    return lease && now + LEASE_NS - 2 * SECOND > lease;
}

INLINE void *single_entry(void *map)
{
    u32 zero = 0;
    return map_lookup(map, &zero);
}

INLINE u64 mix(u64 hash, u64 word)
{
    hash = (hash ^ word) * 0x9e3779b97f4a7c15;
    return hash ^ hash >> 32;
}

#define MISS 0xffffffffu

/* The hash of a flow with wildcard ports. The ports in `key` must be zero. */
INLINE u64 hash_pair(const struct table *table, const union fields *key)
{
    u64 hash = table->seed;
    for (int word = 0; word < WORDS; word++)
        hash = mix(hash, key->words[word]);
    return hash;
}

/* The hash without the DSCP. A connection has one flow per direction, which workers find whatever its DSCP is. */
INLINE u64 hash_unmarked(const struct table *table, union fields *key, u64 pair)
{
    u8 dscp = key->dscp;
    if (!dscp)
        return pair;
    key->dscp = 0;
    u64 hash = hash_pair(table, key);
    key->dscp = dscp;
    return hash;
}

INLINE u32 first_slot(u64 hash)
{
    return hash >> 32 & (SLOTS - WAYS);
}

/* Masks an index at its use. Linux 6.1's verifier forgets bounds that the compiler knows, such as those of a spilled value. */
INLINE u64 mask_index(u64 power_of_two, u64 index)
{
    asm volatile("" : "+r"(index));
    return index & (power_of_two - 1);
}

INLINE struct flow *flow_at(struct table *table, u32 slot)
{
    return &table->flows[mask_index(SLOTS, slot)];
}

/* The slot of the live flow with a hash. It is computed from the loaded tag, so that this data dependency orders the reads of the slot after it. */
INLINE u32 find_hash(struct table *table, u64 hash)
{
    u32 bucket = first_slot(hash);
    u64 wanted = hash << HASH_SHIFT | LIVE, tag = 0;
    for (u32 way = 0; way < WAYS && (tag & ~WAY_MASK) != wanted; way++)
        tag = *(volatile u64 *)&table->tags[bucket + way];
    return (tag & ~WAY_MASK) == wanted ? bucket + (tag >> STATE_BITS & (WAYS - 1)) : MISS;
}

INLINE u32 find(struct table *table, const union fields *key, u64 hash)
{
    u32 slot = find_hash(table, hash);
    if (slot == MISS)
        return MISS;
    const union fields *match = &flow_at(table, slot)->match;
    u64 difference = 0;
    for (int word = 0; word < WORDS; word++)
        difference |= match->words[word] ^ key->words[word];
    return difference ? MISS : slot;
}

INLINE struct backlog *backlog(struct table *table, u32 device, u64 hash)
{
    return &table->backlogs[mask_index(BACKLOG_ROWS * BACKLOG_COLUMNS, device * BACKLOG_COLUMNS + (hash >> 56))];
}

/* Whether forwarding now might overtake earlier packets of a flow that are queued for the slow path. */
INLINE int is_waiting(const struct backlog *backlog)
{
    return (long long)(backlog->missed - backlog->forwarded) > 0;
}
