/* Packets of the kernel's VXLAN device, which has their outer headers as a tunnel key. */
#pragma once
#include "flows.h"

enum { HOP_LIMIT = 64, MAX_TAGS = 3, TAG = 4 };

/* The third word of an IPv4 address that is mapped into IPv6. */
#define MAPPED 0xffff0000u

struct outer_v4 {
    u8 version, class;
    u16 length, identification, fragment;
    u8 ttl, protocol;
    u16 checksum;
    u32 source, destination, udp_and_vxlan[4];
};

/* Outer headers. Two bytes in front align the IP header. */
struct __attribute__((aligned(4))) outer {
    u16 padding, macs[6], ethertype;
    union {
        struct outer_v4 v4;
        u16 v4_words[10];
        struct {
            u8 version, class;
            u16 label, length;
            u8 protocol, ttl;
            u32 source[4], destination[4], udp_and_vxlan[4];
        } v6;
    };
};

INLINE int is_v4(const u32 address[4])
{
    return !(address[0] | address[1] | (address[2] ^ MAPPED));
}

INLINE void map_v4(u32 address[4])
{
    address[3] = __builtin_bswap32(address[0]), address[2] = MAPPED, address[0] = address[1] = 0;
}

/* Reads a packet's tunnel key, with both addresses as in `union fields`. Returns zero on success. */
INLINE long read_tunnel(struct skb *skb, const struct underlay *underlay, struct tunnel_key *key)
{
    if (!is_v4(underlay->address))
        return get_tunnel_key(skb, key, sizeof *key, TUNNEL_IPV6);
    long failed = get_tunnel_key(skb, key, sizeof *key, 0);
    map_v4(key->remote), map_v4(key->local);
    return failed;
}

INLINE int to_device(struct skb *skb, const struct underlay *underlay, const union fields *result)
{
    struct tunnel_key key = {.vni = result->vni & ~TUNNELLED, .class = result->dscp << 2, .ttl = HOP_LIMIT};
    u64 flags = is_v4(result->peer) ? 0 : TUNNEL_IPV6;
    if (flags) {
        __builtin_memcpy(key.remote, result->peer, 16);
        __builtin_memcpy(key.local, underlay->address, 16);
    } else {
        key.remote[0] = __builtin_bswap32(result->peer[3]), key.local[0] = __builtin_bswap32(underlay->address[3]);
    }
    return set_tunnel_key(skb, &key, sizeof key, flags) ? TC_DROP : redirect(result->device, 0);
}

/* Writes the VLAN tag that the kernel has taken out back into the frame. Popping it takes the next one out. */
INLINE long restore_tags(struct skb *skb)
{
    u32 tags[MAX_TAGS] = {}, header[4];
    long failed = 0;
#pragma unroll
    for (int tag = 0; tag < MAX_TAGS && skb->vlan_present; tag++) {
        tags[tag] = tag_of(skb);
        failed |= vlan_pop(skb);
    }
#pragma unroll
    for (int tag = MAX_TAGS - 1; tag >= 0; tag--) {
        header[3] = tags[tag];
        if (tags[tag])
            failed |= load_bytes(skb, 0, header, 12) || change_head(skb, TAG, 0) || store_bytes(skb, 0, header, 16, 0);
    }
    return failed || skb->vlan_present;
}

/* Gives a packet outer headers like those that it came with, for the workers. A GSO packet stays whole. Returns zero on success. */
INLINE long restore_outer(struct skb *skb, const struct underlay *underlay, const struct tunnel_key *key)
{
    if ((skb->vlan_present && restore_tags(skb)) || skb->len > 0xffff - 36)
        return 1;
    struct outer outer = {};
    u32 datagram = skb->len + 16, port = underlay->port;
    const u32 udp_and_vxlan[4] = {port << 16 | port, __builtin_bswap16(datagram), 0x08, __builtin_bswap32(key->vni << 8)};
    long failed;
    if (is_v4(underlay->address)) {
        outer.ethertype = ETHERTYPE_V4, outer.v4.version = 0x45, outer.v4.class = key->class;
        outer.v4.length = __builtin_bswap16(datagram + 20), outer.v4.ttl = key->ttl, outer.v4.protocol = UDP;
        outer.v4.source = key->remote[3], outer.v4.destination = key->local[3];
        outer.v4.checksum = ~header_sum(outer.v4_words);
        __builtin_memcpy(outer.v4.udp_and_vxlan, udp_and_vxlan, 16);
        failed = change_head(skb, 50, 0) || store_bytes(skb, 0, outer.macs, 50, 0);
    } else {
        outer.ethertype = ETHERTYPE_V6, outer.v6.version = 0x60 | key->class >> 4, outer.v6.class = key->class << 4;
        outer.v6.length = __builtin_bswap16(datagram), outer.v6.ttl = key->ttl, outer.v6.protocol = UDP;
        __builtin_memcpy(outer.v6.source, key->remote, 16);
        __builtin_memcpy(outer.v6.destination, key->local, 16);
        __builtin_memcpy(outer.v6.udp_and_vxlan, udp_and_vxlan, 16);
        failed = change_head(skb, 70, 0) || store_bytes(skb, 0, outer.macs, 70, 0);
    }
    return failed;
}
