/* The path cache: VXLAN over IPv4 without the host's IP stack and the VXLAN device.
 *
 * A packet that takes the device and the stack is a probe. If it passes them in clear, its CPU bypasses them for that peer and
 * direction during PATH_LIFETIME_NS. So routes, neighbours, the firewall and IPsec policies apply with that delay.
 *
 * The cache is per CPU, which keeps packets in order: the device queues what it receives, and a CPU empties that queue before it
 * polls the card again. */
#pragma once
#include "vxlan.h"

#define PATH_LIFETIME_NS 100000000

enum { PATH_BITS = 10, OUTER_V4 = 50 };

/* A probe's `tc_index`, which unlike the mark survives a change of the namespace. */
enum { PROBE = 0x6864 };

/* The device's source ports, as in `Netlink::add_external_vxlan`. */
enum { FIRST_SOURCE_PORT = 49152, SOURCE_PORT_BITS = 6 };

enum { ECT_1 = 1, ECT_0 = 2, VXLAN_FLAGS = 0x08 };

struct path {
    u64 send_until_ns, receive_until_ns;
    u32 peer;
    /* The indices of the underlay's device and of the VXLAN device. */
    u32 card, tunnel;
    u32 mtu;
    u16 macs[6];
};

/* The outer headers, and the inner frame up to its IP header's traffic class. */
struct __attribute__((aligned(4))) tunnelled {
    u16 padding, macs[6], ethertype;
    union {
        struct outer_v4 ip;
        u16 words[10];
    };
    u16 inner_macs[6], inner_ethertype;
    u8 inner_class[2];
};

SECTION("maps") struct map paths = {MAP_PERCPU_ARRAY, 4, sizeof(struct path), 1 << PATH_BITS, 0};

/* The entry of a peer, which is emptied if another peer has it. */
INLINE struct path *path_to(u32 peer)
{
    u32 index = __builtin_bswap32(peer) * 0x9e3779b1u >> (32 - PATH_BITS);
    struct path *path = map_lookup(&paths, &index);
    if (path && path->peer != peer)
        path->peer = peer, path->send_until_ns = path->receive_until_ns = 0;
    return path;
}

/* Loads a packet's headers. Returns whether it is a whole IPv4 datagram for the VXLAN port. */
INLINE int load_tunnelled(struct skb *skb, const struct underlay *underlay, struct tunnelled *frame)
{
    return skb->protocol == ETHERTYPE_V4 && !skb->vlan_present && is_v4(underlay->address) &&
           !load_bytes(skb, 0, frame->macs, OUTER_V4 + ETHERNET + 2) && frame->ip.version == 0x45 && frame->ip.protocol == UDP &&
           !(frame->ip.fragment & __builtin_bswap16(0x3fff)) && frame->ip.udp_and_vxlan[0] >> 16 == underlay->port;
}

/* Records the next hop of a probe that leaves by the underlay's device. */
INLINE void learn_next_hop(struct skb *skb, const struct underlay *underlay)
{
    struct tunnelled frame = {};
    if (!load_tunnelled(skb, underlay, &frame) || frame.ip.source != underlay->address[3])
        return;
    struct path *path = path_to(frame.ip.destination);
    u32 mtu = 0;
    if (!path || check_mtu(skb, 0, &mtu, 0, 0) < 0)
        return;
    __builtin_memcpy(path->macs, frame.macs, sizeof path->macs);
    path->card = skb->ifindex, path->mtu = mtu, path->send_until_ns = coarse_nanoseconds() + PATH_LIFETIME_NS;
}

/* Records that a probe has reached the VXLAN device. */
INLINE void learn_arrival(struct skb *skb, const struct tunnel_key *key)
{
    struct path *path = path_to(key->remote[3]);
    if (path)
        path->tunnel = skb->ifindex, path->receive_until_ns = coarse_nanoseconds() + PATH_LIFETIME_NS;
}

/* Chooses a packet's outer source port. The device derives the same from the new hash, so both ways use one queue on each card. */
INLINE u16 choose_source_port(struct skb *skb)
{
    u32 hash = get_hash(skb);
    u32 number = (hash ^ hash << 16) >> (32 - SOURCE_PORT_BITS);
    set_hash(skb, number << (32 - SOURCE_PORT_BITS) | 1);
    return __builtin_bswap16(FIRST_SOURCE_PORT + number);
}

/* Sends a flow's packet to its peer: by the cached path, or else as a probe. */
INLINE int send_to_peer(struct skb *skb, const struct table *table, const struct flow *flow)
{
    const struct underlay *underlay = &table->underlay;
    const union fields *result = &flow->result;
    /* No GSO type has an outer checksum that a tc program could ask for. */
    struct path *path = is_v4(result->peer) && !underlay->needs_checksum ? path_to(result->peer[3]) : 0;
    if (!path)
        return to_device(skb, underlay, result);
    u32 source_port = choose_source_port(skb), datagram = skb->len + 16;
    struct tunnelled frame = {};
    if (coarse_nanoseconds() > path->send_until_ns || (u32)flow->mtu + OUTER_V4 > path->mtu || datagram + 20 > 0xffff ||
        load_bytes(skb, 0, frame.inner_macs, ETHERNET + 2) || adjust_room(skb, OUTER_V4, BEHIND_MAC, ENCAPSULATE_VXLAN_V4)) {
        skb->tc_index = PROBE;
        return to_device(skb, underlay, result);
    }
    /* RFC 3168, section 9.1.1, as the device does. */
    u32 ecn = frame.inner_class[1] >> (result->is_v6 ? 4 : 0) & 3;
    __builtin_memcpy(frame.macs, path->macs, sizeof path->macs);
    frame.ethertype = ETHERTYPE_V4;
    frame.ip = (struct outer_v4){
        .version = 0x45,
        .class = result->dscp << 2 | (ecn == 3 ? ECT_0 : ecn),
        .length = __builtin_bswap16(datagram + 20),
        .identification = random(),
        .ttl = HOP_LIMIT,
        .protocol = UDP,
        .source = underlay->address[3],
        .destination = result->peer[3],
        .udp_and_vxlan = {underlay->port << 16 | source_port, __builtin_bswap16(datagram), VXLAN_FLAGS, __builtin_bswap32(result->vni << 8)},
    };
    frame.ip.checksum = ~header_sum(frame.words);
    if (store_bytes(skb, 0, frame.macs, OUTER_V4 + ETHERNET, 0))
        return TC_DROP;
    skb->tc_index = 0, skb->mark = path->card | ON_HOST | PARENT;
    return redirect_peer(table->transit_inner, 0);
}

/* Whether the stack and the device would do nothing but remove the outer headers. Before Linux 7, no flag clears the tunnel's GSO type. */
INLINE int is_plain(struct skb *skb, const struct tunnelled *frame)
{
    const u32 *udp_and_vxlan = frame->ip.udp_and_vxlan;
    u32 length = skb->len - ETHERNET;
    return !skb->gso_size && header_sum(frame->words) == 0xffff && !(frame->ip.class & ECT_1) &&
           __builtin_bswap16(frame->ip.length) == length && __builtin_bswap16(udp_and_vxlan[1]) == length - 20 &&
           udp_and_vxlan[2] == VXLAN_FLAGS && !(udp_and_vxlan[3] >> 24) &&
           (frame->inner_ethertype == ETHERTYPE_V4 || frame->inner_ethertype == ETHERTYPE_V6) &&
           (!(udp_and_vxlan[1] >> 16) || csum_level(skb, LEVEL_QUERY) >= 0);
}

/* Removes the outer headers of a packet that arrives on the underlay's device, and returns the VXLAN device's index. Zero leaves
 * the packet to the host's stack. */
INLINE u32 receive_from_peer(struct skb *skb, const struct underlay *underlay, struct tunnel_key *key)
{
    struct tunnelled frame = {};
    if (!load_tunnelled(skb, underlay, &frame) || frame.ip.destination != underlay->address[3])
        return 0;
    struct path *path = path_to(frame.ip.source);
    if (!path)
        return 0;
    u64 flags = frame.inner_ethertype == ETHERTYPE_V6 ? DECAPSULATE_TO_V6 : 0;
    if (coarse_nanoseconds() > path->receive_until_ns || !is_plain(skb, &frame) || adjust_room(skb, -OUTER_V4, BEHIND_MAC, flags)) {
        /* Later packets must not overtake this one. */
        path->receive_until_ns = 0;
        skb->tc_index = PROBE;
        return 0;
    }
    key->vni = __builtin_bswap32(frame.ip.udp_and_vxlan[3]) >> 8, key->class = frame.ip.class, key->ttl = frame.ip.ttl;
    key->remote[2] = key->local[2] = MAPPED, key->remote[3] = frame.ip.source, key->local[3] = frame.ip.destination;
    return store_bytes(skb, 0, frame.inner_macs, ETHERNET, 0) ? 0 : path->tunnel;
}
