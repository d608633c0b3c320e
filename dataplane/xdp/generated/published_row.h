/* Generated from dataplane/src/flows/published.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"
#include "decision.h"

enum { EXCLUDED_PREFIXES = 16 };

struct prefix {
    u64 network;
    u64 mask;
};
ASSERT_SIZE(struct prefix, 16);
ASSERT_FIELD(struct prefix, network, 0, 8);
ASSERT_FIELD(struct prefix, mask, 8, 8);

struct published_row {
    u64 connection[8];
    struct fields opposite;
    struct prefix excluded[16];
    u64 state_machine;
    u64 snat_address[2];
    u64 snat_port_mask;
};
ASSERT_SIZE(struct published_row, 432);
ASSERT_FIELD(struct published_row, connection, 0, 64);
ASSERT_FIELD(struct published_row, opposite, 64, 80);
ASSERT_FIELD(struct published_row, excluded, 144, 256);
ASSERT_FIELD(struct published_row, state_machine, 400, 8);
ASSERT_FIELD(struct published_row, snat_address, 408, 16);
ASSERT_FIELD(struct published_row, snat_port_mask, 424, 8);
