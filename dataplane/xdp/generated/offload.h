/* Generated from pipelines/src/offload/mod.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"

enum { NOTE_EPHEMERAL_CLIENTS = 64 };
enum { NOTE_ONLY_ACLS = 128 };
enum { NOTE_NEEDS_EPHEMERAL_PORT = 256 };
enum { NOTE_NEEDS_EPHEMERAL_DESTINATION = 512 };

enum { RELAY_MAC_HEAD = 0x64656802 };
enum { RELAY_MAC_TAIL = 0x6d646465 };

#define LEASE_NS 0x6fc23ac00ull
enum { TCP_IDLE_SECONDS = 7860 };
enum { UDP_IDLE_SECONDS = 120 };

enum { HOP_LIMIT = 64 };
