/* Checks where a packet's partial checksum will be written. A sender can put it in the place of a port or an address, and the host or a
 * card would complete it after the flow has been matched. `struct __sk_buff` lacks these fields, so they are read from `struct sk_buff`. */
#pragma once
#include "packet.h"

/* The loader replaces these with the bit offsets of members of `struct sk_buff`, or with zero if the kernel does not allow the check. */
enum { CSUM_START = 0x736b6200, MAC_HEADER, IP_SUMMED };

enum { CHECKSUM_PARTIAL = 3, UDP_HEADER = 8 };

/* As `dataplane::wire::partial::is_in_place`. The verifier skips the reads if the offsets are zero. */
INLINE int is_checksum_in_place(const struct skb *skb, const struct packet *packet)
{
    const char *members = (const char *)skb;
    struct {
        u16 start, offset;
    } checksum;
    u16 frame, flags;
    if (!LOADED(CSUM_START))
        return 1;
    read_kernel(&checksum, sizeof checksum, members + LOADED(CSUM_START) / 8);
    read_kernel(&frame, sizeof frame, members + LOADED(MAC_HEADER) / 8);
    int start = checksum.start - frame - packet->transport, is_tcp = packet->key.protocol == TCP;
    if (start == 0 ? checksum.offset == (is_tcp ? 16 : 6) : !is_tcp && start >= UDP_HEADER)
        return 1;
    return !read_kernel(&flags, sizeof flags, members + LOADED(IP_SUMMED) / 8) &&
           (flags >> LOADED(IP_SUMMED) % 8 & 3) != CHECKSUM_PARTIAL;
}
