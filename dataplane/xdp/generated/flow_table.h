/* Generated from dataplane/src/flows/table.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"
#include "decision.h"

enum { SLOTS = 65536 };
enum { BUCKET_SLOTS = 8 };
enum { BACKLOG_ROWS = 128 };
enum { BACKLOG_COLUMNS = 256 };
enum { BYPASSED_PARENTS = 64 };

enum { DAEMON_TIMEOUT_NS = 0x77359400 };

#define HASH_MULTIPLIER 0x9e3779b97f4a7c15ull
#define HASH_SLOT GENMASK_ULL(47, 32)
#define HASH_BACKLOG_COLUMN GENMASK_ULL(63, 56)
#define SOCKET_HASH_FLAG 0x8000000000000000ull

#define TAG_STATE GENMASK_ULL(1, 0)
#define TAG_WAY GENMASK_ULL(4, 2)
#define TAG_HASH GENMASK_ULL(63, 8)
enum { TAG_LIVE = 2 };

enum { EVENT_DATA = 256 };
enum { EVENT_FIN = 512 };
enum { EVENT_SYN_ACK = 1024 };
#define EVENT_COUNT GENMASK_ULL(63, 32)

enum { ADMIT_AFTER_BACKLOG = 0 };
enum { ADMIT_AT_ONCE = 1 };
enum { ADMIT_WITH_SYN_ACK = 2 };
enum { SERVICE_STATELESS = 8 };
enum { SERVICE_LOOKUP = 9 };
enum { SERVICE_TRACKED = 10 };
enum { PUBLISHED_LOOKUP = 11 };
enum { PUBLISHED_TRACKED = 12 };

enum { PARAMETER_REQUEST_SLOT = 0 };
enum { PARAMETER_REQUEST_TAG = 1 };
enum { PARAMETER_SEGMENT = 0 };
enum { PARAMETER_BACKENDS = 1 };
enum { PARAMETER_ATTRIBUTES = 0 };
enum { PARAMETER_ACL_ROW = 1 };
enum { PARAMETER_PUBLISHED_ROW = 0 };

struct notes {
    u64 packets;
    u64 bytes;
    u64 changed_ns;
    u64 flags;
};
ASSERT_SIZE(struct notes, 32);
ASSERT_FIELD(struct notes, packets, 0, 8);
ASSERT_FIELD(struct notes, bytes, 8, 8);
ASSERT_FIELD(struct notes, changed_ns, 16, 8);
ASSERT_FIELD(struct notes, flags, 24, 8);

struct flow {
    struct decision decision;
    u64 packets;
    u64 bytes;
    u64 admission;
    u64 events;
    struct notes notes;
    u64 parameters[2];
};
ASSERT_SIZE(struct flow, 256);
ASSERT_FIELD(struct flow, decision, 0, 176);
ASSERT_FIELD(struct flow, packets, 176, 8);
ASSERT_FIELD(struct flow, bytes, 184, 8);
ASSERT_FIELD(struct flow, admission, 192, 8);
ASSERT_FIELD(struct flow, events, 200, 8);
ASSERT_FIELD(struct flow, notes, 208, 32);
ASSERT_FIELD(struct flow, parameters, 240, 16);

struct backlog {
    u64 missed;
    u64 forwarded;
};
ASSERT_SIZE(struct backlog, 16);
ASSERT_FIELD(struct backlog, missed, 0, 8);
ASSERT_FIELD(struct backlog, forwarded, 8, 8);

struct underlay {
    u32 address[4];
    u64 tap;
    u32 port;
    u32 unused;
};
ASSERT_SIZE(struct underlay, 32);
ASSERT_FIELD(struct underlay, address, 0, 16);
ASSERT_FIELD(struct underlay, tap, 16, 8);
ASSERT_FIELD(struct underlay, port, 24, 4);
ASSERT_FIELD(struct underlay, unused, 28, 4);

struct table {
    u64 lease_ns;
    u64 seed;
    u64 transit_inner;
    u64 transit_outer;
    struct underlay underlay;
    u64 bypassed_parents[64];
    u64 tags[65536];
    struct backlog backlogs[32768];
    struct flow slots[65536];
};
ASSERT_SIZE(struct table, 17826368);
ASSERT_FIELD(struct table, lease_ns, 0, 8);
ASSERT_FIELD(struct table, seed, 8, 8);
ASSERT_FIELD(struct table, transit_inner, 16, 8);
ASSERT_FIELD(struct table, transit_outer, 24, 8);
ASSERT_FIELD(struct table, underlay, 32, 32);
ASSERT_FIELD(struct table, bypassed_parents, 64, 512);
ASSERT_FIELD(struct table, tags, 576, 524288);
ASSERT_FIELD(struct table, backlogs, 524864, 524288);
ASSERT_FIELD(struct table, slots, 1049152, 16777216);
