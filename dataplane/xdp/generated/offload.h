/* Generated from pipelines/src/offload/mod.rs, which documents these definitions.
 * To update it, run the tests `c_header_is_current` with HEDDLE_BLESS=1. */
#pragma once
#include "../layout.h"

enum { NOTE_EPHEMERAL_CLIENTS = 64 };
enum { NOTE_ONLY_ACLS = 128 };
enum { NOTE_NEEDS_EPHEMERAL_PORT = 256 };
enum { NOTE_NEEDS_DAEMON = 65536 };

enum { CLASS_NO_EPHEMERAL_PORT = 256 };
enum { CLASS_LOW_DESTINATION = 512 };
enum { CLASS_DHCP = 1024 };
enum { CLASS_TO_HOST_STACK = 2048 };
enum { CLASS_CLASHING_SOURCE = 4096 };

enum { DNS_PORT = 53 };
enum { DHCP_SERVER_PORT = 67 };
enum { DHCP6_CLIENT_PORT = 546 };
enum { FIRST_SHARED_PORT = 61440 };

enum { RELAY_MAC_HEAD = 0x64656802 };
enum { RELAY_MAC_TAIL = 0x6d646465 };

#define LEASE_NS 0x6fc23ac00ull
enum { TCP_IDLE_SECONDS = 7860 };
enum { UDP_IDLE_SECONDS = 120 };

enum { HOP_LIMIT = 64 };
