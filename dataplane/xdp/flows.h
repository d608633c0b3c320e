/* The flow table, which heddle writes through a shared mapping. `dataplane/src/flows` has the same layout, and describes it. */
#pragma once
#include "bpf.h"

enum { SLOTS = 1 << 16, WAYS = 8, BACKLOG_ROWS = 128, BACKLOG_COLUMNS = 256 };

/* A tag is a hash, the slot's way in its bucket, and a state. */
enum { STATE_BITS = 2, STATE_MASK = 3, FREE = 0, CLAIMED = 1, LIVE = 2, WAY_MASK = (WAYS - 1) << STATE_BITS };
enum { CLAIMED_BY_PROGRAM = CLAIMED | WAY_MASK, HASH_SHIFT = 8 };

/* Added to the index of a device in the host's namespace. Other devices are in heddle's own. */
#define ON_HOST 0x80000000u

union fields {
    struct {
        u32 device;
        u32 ports;
        u32 macs[3];
        u8 is_v6, protocol, dscp, zero;
        u32 source[4], destination[4];
    };
    u64 words[7];
};

enum { REWRITES = 1, TRANSLATES = 2, DECREMENTS_TTL = 4, CLAMPS_MSS = 8 };

enum { AFTER_BACKLOG, AT_ONCE, WITH_SYN_ACK, TEMPLATE, TEMPLATE_WITH_REPLY };

struct flow {
    union fields match, result;
    u32 mtu, flags;
    /* What translation adds to the ones' complement sums of the addresses and of the ports. */
    u32 address_sum, port_sum;
    u64 packets, bytes, admission;
    union {
        /* TCP's FIN, once it has passed, and RST, if the last packet had it. */
        u64 ending;
        /* How many more connections a template may admit. */
        long long credit;
    };
    u64 notes[3], user_flags;
};

struct backlog {
    u64 missed, forwarded;
};

struct table {
    u64 lease_ns, seed, transit_inner, transit_outer, unused[4];
    u64 tags[SLOTS];
    struct backlog backlogs[BACKLOG_ROWS * BACKLOG_COLUMNS];
    struct flow flows[SLOTS];
};

INLINE u64 mix(u64 hash, u64 word)
{
    hash = (hash ^ word) * 0x9e3779b97f4a7c15;
    return hash ^ hash >> 32;
}
