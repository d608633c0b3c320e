/* Generated from pipelines/src/tables/conntrack/kernel.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"

enum { PHASE_FILLING = 1 };
enum { PHASE_OPENING = 2 };
enum { ESTABLISHED_FLAG = 128 };

enum { HEADER_LINES = 64 };
enum { METERS_PER_LINE = 4 };
enum { MIN_UNPRIV_PORT = 1024 };
enum { FIRST_EPHEMERAL_PORT = 32768 };

struct conntrack_parameters {
    u64 buckets;
    u64 first_bucket_word;
    u64 first_lock_word;
    u64 first_used_word;
    u64 group_shift;
    u64 short_timeout;
    u64 protocol;
    u64 key[6];
    u8 transitions[16][2][8];
};
ASSERT_SIZE(struct conntrack_parameters, 360);
ASSERT_FIELD(struct conntrack_parameters, buckets, 0, 8);
ASSERT_FIELD(struct conntrack_parameters, first_bucket_word, 8, 8);
ASSERT_FIELD(struct conntrack_parameters, first_lock_word, 16, 8);
ASSERT_FIELD(struct conntrack_parameters, first_used_word, 24, 8);
ASSERT_FIELD(struct conntrack_parameters, group_shift, 32, 8);
ASSERT_FIELD(struct conntrack_parameters, short_timeout, 40, 8);
ASSERT_FIELD(struct conntrack_parameters, protocol, 48, 8);
ASSERT_FIELD(struct conntrack_parameters, key, 56, 48);
ASSERT_FIELD(struct conntrack_parameters, transitions, 104, 256);
