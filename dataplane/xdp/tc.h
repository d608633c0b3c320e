/* The kernel's interface to tc programs and socket filters (linux/bpf.h). */
#pragma once
#include "bpf.h"
#include "protocols.h"

/* The first fields of a socket. */
struct bpf_sock {
    u32 bound_dev_if, family;
};

struct __sk_buff {
    u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority, ingress_ifindex,
        ifindex, tc_index;
    /* The fields from `cb` to `gso_segs`. */
    u32 unused[30];
    struct bpf_sock *sk;
    u32 gso_size;
};

/* `tunnel_id` is the VNI. An IPv4 address takes the first word, and both are in host order. */
struct bpf_tunnel_key {
    u32 tunnel_id;
    u32 remote_ipv6[4];
    u8 tunnel_tos, tunnel_ttl;
    u16 tunnel_flags;
    u32 tunnel_label;
    u32 local_ipv6[4];
};

/* TC_ACT_UNSPEC continues with the next filter. Unlike TC_ACT_SHOT, TC_ACT_STOLEN is not reported as a lost packet. */
enum { TC_ACT_UNSPEC = -1, TC_ACT_SHOT = 2, TC_ACT_STOLEN = 4 };
enum { PACKET_HOST = 0, PACKET_OUTGOING = 4 };
enum { AF_PACKET = 17 };

/* The flags of the helpers. With BPF_F_MARK_MANGLED_0, a zero checksum stands for none, as in UDP. */
enum { BPF_F_INGRESS = 1, BPF_F_TUNINFO_IPV6 = 1, BPF_F_RECOMPUTE_CSUM = 1 };
enum { BPF_F_PSEUDO_HDR = 1 << 4, BPF_F_MARK_MANGLED_0 = 1 << 5 };

static long (*const bpf_skb_store_bytes)(struct __sk_buff *, u32 offset, const void *from, u32 length,
                                         u64 flags) = (void *)9;
static long (*const bpf_l4_csum_replace)(struct __sk_buff *, u32 offset, u64 from, u64 to, u64 flags) = (void *)11;
static long (*const bpf_tail_call)(struct __sk_buff *, const void *programs, u32 index) = (void *)12;
static long (*const bpf_clone_redirect)(struct __sk_buff *, u32 ifindex, u64 flags) = (void *)13;
static long (*const bpf_skb_vlan_push)(struct __sk_buff *, u16 protocol, u16 control) = (void *)18;
static long (*const bpf_skb_vlan_pop)(struct __sk_buff *) = (void *)19;
static long (*const bpf_skb_get_tunnel_key)(struct __sk_buff *, struct bpf_tunnel_key *, u32 size,
                                            u64 flags) = (void *)20;
static long (*const bpf_skb_set_tunnel_key)(struct __sk_buff *, const struct bpf_tunnel_key *, u32 size,
                                            u64 flags) = (void *)21;
static long (*const bpf_redirect)(u32 ifindex, u64 flags) = (void *)23;
static long (*const bpf_skb_load_bytes)(const struct __sk_buff *, u32 offset, void *to, u32 length) = (void *)26;
static long (*const bpf_skb_change_type)(struct __sk_buff *, u32 type) = (void *)32;
static long (*const bpf_skb_change_head)(struct __sk_buff *, u32 length, u64 flags) = (void *)43;
static u64 (*const bpf_get_socket_cookie)(struct __sk_buff *) = (void *)46;
static long (*const bpf_redirect_peer)(u32 ifindex, u64 flags) = (void *)155;

/* The VLAN tag that the kernel has taken out of the frame, as it was on the wire. */
INLINE u32 tag_of(const struct __sk_buff *skb)
{
    return skb->vlan_proto | (u32)bpf_htons(skb->vlan_tci) << 16;
}

/* Adds a tag in the form of `tag_of`. Returns zero on success. */
INLINE long push_tag(struct __sk_buff *skb, u32 tag)
{
    return bpf_skb_vlan_push(skb, tag, bpf_ntohs(tag >> 16));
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
