/* Generated from dataplane/src/flows/services.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"
#include "published_row.h"

enum { MAGLEV_TABLES = 32 };
enum { PUBLISHED_ROWS = 2048 };
enum { STATE_MACHINES = 4 };
enum { TCP_MACHINE = 0 };

struct maglev_table {
    u64 backend_hashes[256];
    u8 slot_backends[65544];
};
ASSERT_SIZE(struct maglev_table, 67592);
ASSERT_FIELD(struct maglev_table, backend_hashes, 0, 2048);
ASSERT_FIELD(struct maglev_table, slot_backends, 2048, 65544);

struct services {
    u64 clock_offset_ns;
    u64 backlog_expiry_ns;
    u64 nat_conntrack[4][45];
    u64 acl_conntrack[45];
    u64 backend_ports[1024];
    struct maglev_table maglev_tables[32];
    struct published_row published[2048];
};
ASSERT_SIZE(struct services, 3057688);
ASSERT_FIELD(struct services, clock_offset_ns, 0, 8);
ASSERT_FIELD(struct services, backlog_expiry_ns, 8, 8);
ASSERT_FIELD(struct services, nat_conntrack, 16, 1440);
ASSERT_FIELD(struct services, acl_conntrack, 1456, 360);
ASSERT_FIELD(struct services, backend_ports, 1816, 8192);
ASSERT_FIELD(struct services, maglev_tables, 10008, 2162944);
ASSERT_FIELD(struct services, published, 2172952, 884736);
