/* The kernel's interface to tc programs and socket filters (linux/bpf.h). */
#pragma once
#include "bpf.h"

/* `struct __sk_buff`. */
struct skb {
    u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority, ingress_ifindex, ifindex;
    u32 unused[33];
    u32 gso_size;
};

/* `struct bpf_tunnel_key`. The VNI and IPv4 addresses are in the CPU's byte order. */
struct tunnel_key {
    u32 vni, remote[4];
    u8 class, ttl;
    u16 flags;
    u32 label, local[4];
};

enum { TC_NEXT = -1, TC_DROP = 2, REDIRECT_INGRESS = 1, PACKET_HOST = 0, PACKET_OUTGOING = 4, TUNNEL_IPV6 = 1 };
enum { RECOMPUTE_CSUM = 1, CSUM_PSEUDO_HEADER = 1 << 4, CSUM_ZERO_IS_NONE = 1 << 5 };
enum { ETHERNET = 14, TCP = 6, UDP = 17 };
/* In network order. */
enum { ETHERTYPE_V4 = 0x0008, ETHERTYPE_V6 = 0xdd86 };

static long (*const store_bytes)(struct skb *, u32 offset, const void *from, u32 length, u64 flags) = (void *)9;
static long (*const l4_csum_replace)(struct skb *, u32 offset, u64 from, u64 to, u64 flags) = (void *)11;
static long (*const tail_call)(struct skb *, const void *programs, u32 index) = (void *)12;
static long (*const clone_redirect)(struct skb *, u32 ifindex, u64 flags) = (void *)13;
static long (*const vlan_push)(struct skb *, u16 protocol, u16 control) = (void *)18;
static long (*const vlan_pop)(struct skb *) = (void *)19;
static long (*const get_tunnel_key)(struct skb *, struct tunnel_key *, u32 size, u64 flags) = (void *)20;
static long (*const set_tunnel_key)(struct skb *, const struct tunnel_key *, u32 size, u64 flags) = (void *)21;
static long (*const redirect)(u32 ifindex, u64 flags) = (void *)23;
static long (*const load_bytes)(const struct skb *, u32 offset, void *to, u32 length) = (void *)26;
static long (*const change_type)(struct skb *, u32 type) = (void *)32;
static long (*const change_head)(struct skb *, u32 length, u64 flags) = (void *)43;
static long (*const read_kernel)(void *to, u32 length, const void *from) = (void *)113;
static long (*const redirect_peer)(u32 ifindex, u64 flags) = (void *)155;
static u64 (*const coarse_nanoseconds)(void) = (void *)160;

/* The VLAN tag that the kernel has taken out of the frame, as it was on the wire. */
INLINE u32 tag_of(const struct skb *skb)
{
    return skb->vlan_proto | (u32)__builtin_bswap16(skb->vlan_tci) << 16;
}

/* Folds a ones' complement sum into 16 bits. */
INLINE u32 fold(u32 sum)
{
    sum = (sum & 0xffff) + (sum >> 16);
    return (sum + (sum >> 16)) & 0xffff;
}

/* The ones' complement sum of an IPv4 header. */
INLINE u32 header_sum(const u16 words[10])
{
    u32 sum = 0;
    for (int word = 0; word < 10; word++)
        sum += words[word];
    return fold(sum);
}
