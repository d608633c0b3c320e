/* Generated from dataplane/src/flows/programs.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"

enum { SKB_CSUM_START = 0x736b6200 };
enum { SKB_MAC_HEADER = 0x736b6201 };
enum { SKB_IP_SUMMED = 0x736b6202 };
enum { HAS_NAT = 0x74626c00 };
enum { HAS_ACLS = 0x74626c01 };
enum { SLOT_MASK = 0x74626c02 };

enum { VETH_CLASSIFIER = 0 };
enum { TUNNEL_CLASSIFIER = 1 };
