/* Reads the headers of a TCP or UDP packet, and rewrites them as a flow says. */
#pragma once
#include "flows.h"

enum { FIN = 1, SYN = 2, RST = 4, ACK = 16, ECN = 3, ANY_MSS = 0xffff };

/* The mask of the source port in a 32-bit word that holds both ports. */
#define SOURCE_PORT 0xffffu

/* The minimum Ethernet frame length, to which a NIC pads shorter frames. */
enum { MIN_FRAME = 60 };

/* BIG TCP: a longer frame has zero as its IP length. A worker splits it into parts with at most PART_PAYLOAD bytes. */
enum { MAX_FRAME = ETHERNET + 0xffff, PART_PAYLOAD = 0xffff - 120 };

/* Over IPv6, many kernels give a BIG TCP packet a hop-by-hop header with a jumbo payload option, which starts with this word. */
enum { HOP_BY_HOP = 0, JUMBO_HEADER = 8, JUMBO_BEFORE_TCP = 0x04c20006 };

/* The start of a frame. Two bytes in front align the IP header. */
struct __attribute__((aligned(4))) frame {
    u16 padding, macs[6], ethertype;
    union {
        u16 v4_words[10];
        struct {
            u8 version, class;
            u16 length, identification, fragment;
            u8 ttl, protocol;
            u16 checksum;
            u32 source, destination, transport[6];
        } v4;
        struct {
            u8 version, class;
            u16 label, length;
            u8 protocol, ttl;
            u32 source[4], destination[4], transport[8];
        } v6;
    };
};

/* A whole TCP or UDP packet without options or extension headers. */
struct packet {
    union fields key;
    u32 ports, tcp_flags;
    /* The MSS of a SYN; ANY_MSS if that is not its first option. */
    u32 mss;
    /* The length of its longest segment, from the IP header on. */
    u32 longest;
    /* The number of parts into which a worker splits it: more than one only for BIG TCP. */
    u32 parts;
    /* The offset of its TCP or UDP header in the frame. */
    u32 transport;
};

INLINE int parse(struct skb *skb, struct packet *packet)
{
    struct frame frame = {};
    u32 length = skb->len, ip_length, headers, jumbo = 0, offset_and_flags, option;
    /* A GSO packet has its payload in other pages, which are slower to read than its headers. */
    u64 loaded = skb->protocol == ETHERTYPE_V4 && length > ETHERNET + sizeof frame.v4 ? ETHERNET + sizeof frame.v4 : length;
    /* Keeps the verifier from losing the bounds in a copy. */
    asm volatile("" : "+r"(loaded));
    if (loaded > sizeof frame - 2)
        loaded = sizeof frame - 2;
    union fields *key = &packet->key;
    int is_on_parent = key->device & PARENT;
    if (loaded < ETHERNET + 28 || (skb->vlan_present && !is_on_parent) || load_bytes(skb, 0, frame.macs, loaded))
        return 0;
    if (is_on_parent && skb->vlan_present)
        key->tag = tag_of(skb);
    if (frame.ethertype == ETHERTYPE_V4) {
        if (frame.v4.version != 0x45 || frame.v4.fragment & __builtin_bswap16(0x3fff) || frame.v4.ttl <= 1)
            return 0;
        if (header_sum(frame.v4_words) != 0xffff)
            return 0;
        key->protocol = frame.v4.protocol, key->dscp = frame.v4.class >> 2;
        key->source[0] = frame.v4.source, key->destination[0] = frame.v4.destination;
        packet->ports = frame.v4.transport[0], offset_and_flags = frame.v4.transport[3], option = frame.v4.transport[5];
        headers = 20, ip_length = __builtin_bswap16(frame.v4.length);
    } else if (frame.ethertype == ETHERTYPE_V6) {
        if (frame.v6.version >> 4 != 6 || frame.v6.ttl <= 1)
            return 0;
        key->is_v6 = 1, key->protocol = frame.v6.protocol, key->dscp = (frame.v6.version & 15) << 2 | frame.v6.class >> 6;
        __builtin_memcpy(key->source, frame.v6.source, 16);
        __builtin_memcpy(key->destination, frame.v6.destination, 16);
        packet->ports = frame.v6.transport[0], offset_and_flags = frame.v6.transport[3], option = frame.v6.transport[5];
        headers = 40, ip_length = frame.v6.length ? 40 + __builtin_bswap16(frame.v6.length) : 0;
        if (!ip_length && key->protocol == HOP_BY_HOP && packet->ports == JUMBO_BEFORE_TCP) {
            packet->ports = frame.v6.transport[2], offset_and_flags = frame.v6.transport[5], option = frame.v6.transport[7];
            key->protocol = TCP, jumbo = JUMBO_HEADER;
        }
    } else {
        return 0;
    }
    packet->transport = ETHERNET + headers + jumbo;
    if (key->protocol == TCP && (offset_and_flags & 0xf0) >= 0x50)
        headers += (offset_and_flags & 0xf0) >> 2, packet->tcp_flags = offset_and_flags >> 8 & 0xff;
    else if (key->protocol == UDP)
        headers += 8;
    else
        return 0;
    if (packet->tcp_flags & SYN && (offset_and_flags & 0xf0) > 0x50)
        packet->mss = (option & 0xffff) == 0x0402 ? __builtin_bswap16(option >> 16) : ANY_MSS;
    for (int word = 0; word < 3; word++)
        key->macs[word] = frame.macs[2 * word] | (u32)frame.macs[2 * word + 1] << 16;
    packet->longest = skb->gso_size ? headers + skb->gso_size : ip_length;
    packet->parts = 1;
    if (!ip_length && length > MAX_FRAME && skb->gso_size && key->protocol == TCP) {
        u32 part = PART_PAYLOAD - PART_PAYLOAD % skb->gso_size;
        ip_length = length - ETHERNET, packet->parts = (ip_length - headers - jumbo + part - 1) / part;
    }
    int is_padded = is_on_parent && length <= MIN_FRAME && ip_length + ETHERNET < length;
    int is_whole = (ip_length + ETHERNET == length || is_padded) && headers <= ip_length;
    return is_whole && packet->ports & SOURCE_PORT && packet->ports & ~SOURCE_PORT;
}

/* Workers send the ICMP error for a packet above the MTU, and clamp the MSS. */
INLINE int fits(const struct flow *flow, const struct packet *packet)
{
    return packet->longest <= flow->mtu && packet->mss <= flow->mss;
}

/* Returns zero on success. The checksum of IPv4 is updated as in RFC 1624, equation 3. */
INLINE long rewrite(struct skb *skb, const struct flow *flow)
{
    const union fields *result = &flow->result;
    struct frame frame = {};
    u32 hops = flow->flags & DECREMENTS_TTL ? 1 : 0, transport;
    long failed;
    if (result->is_v6) {
        failed = load_bytes(skb, 12, &frame.ethertype, 10);
        transport = ETHERNET + 40 + (frame.v6.protocol == HOP_BY_HOP ? JUMBO_HEADER : 0);
        frame.v6.version = 0x60 | result->dscp >> 2, frame.v6.class = result->dscp << 6 | (frame.v6.class & 63);
        frame.v6.ttl -= hops;
        __builtin_memcpy(frame.v6.source, result->source, 16);
        __builtin_memcpy(frame.v6.destination, result->destination, 16);
    } else {
        transport = ETHERNET + 20;
        failed = load_bytes(skb, 12, &frame.ethertype, 14);
        u8 class = result->dscp << 2 | (frame.v4.class & ECN);
        u32 sum = (u16)~frame.v4.checksum + flow->address_sum + (u16) ~(frame.v4.class << 8) + (class << 8) + (u16)~hops;
        frame.v4.class = class, frame.v4.ttl -= hops, frame.v4.checksum = ~fold(sum);
        frame.v4.source = result->source[0], frame.v4.destination = result->destination[0];
    }
    for (int word = 0; word < 3; word++)
        frame.macs[2 * word] = result->macs[word], frame.macs[2 * word + 1] = result->macs[word] >> 16;
    /* A card's sum of the packet (CHECKSUM_COMPLETE) changes with an IPv6 header, which has no checksum to make up for that. */
    if (result->is_v6)
        failed |= store_bytes(skb, 0, frame.macs, ETHERNET, 0) | store_bytes(skb, ETHERNET, &frame.v6, 40, RECOMPUTE_CSUM);
    else
        failed |= store_bytes(skb, 0, frame.macs, ETHERNET + 20, 0);
    if (flow->flags & TRANSLATES) {
        u32 ports = result->ports, checksum = transport + (result->protocol == TCP ? 16 : 6);
        u64 zero = result->protocol == TCP ? 0 : CSUM_ZERO_IS_NONE;
        /* A service flow keeps the client's port, for which it has zero. */
        if (!(ports & SOURCE_PORT))
            failed |= store_bytes(skb, transport + 2, (u16 *)&ports + 1, 2, 0);
        else
            failed |= store_bytes(skb, transport, &ports, ports & ~SOURCE_PORT ? 4 : 2, 0);
        failed |= l4_csum_replace(skb, checksum, 0, flow->address_sum, zero | CSUM_PSEUDO_HEADER);
        failed |= l4_csum_replace(skb, checksum, 0, flow->port_sum, zero);
    }
    return failed;
}
