/* Generated from dataplane/netdev/src/macvlan/locations.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"

enum { SIDE_UNKNOWN = 0 };
enum { SIDE_HEDDLE = 1 };
enum { SIDE_LAN = 2 };

struct station {
    u8 mac[6];
    u16 vlan;
};
ASSERT_SIZE(struct station, 8);
ASSERT_FIELD(struct station, mac, 0, 6);
ASSERT_FIELD(struct station, vlan, 6, 2);

struct sighting {
    u16 side;
    u16 bypasses_workers;
    u32 jiffies;
};
ASSERT_SIZE(struct sighting, 8);
ASSERT_FIELD(struct sighting, side, 0, 2);
ASSERT_FIELD(struct sighting, bypasses_workers, 2, 2);
ASSERT_FIELD(struct sighting, jiffies, 4, 4);
