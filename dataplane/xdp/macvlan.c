/* The tc programs of a parent on which the host reaches heddle's addresses.
 *
 * The kernel bridges only between macvlan devices, and a switch sends no frame back by the port that it came from. So
 * frames between those devices and heddle's endpoints are taken from the parent's egress. So are those between the
 * parent's own address and guests, or any address in a VLAN of which the host is a member.
 *
 * Frames for a device go to its own ingress: on the parent's, heddle would receive its own frames.
 *
 * The programs are thus a bridge between the host, heddle and the LAN. `owners` has its configured addresses, and
 * `locations.h` learns the others. */
#include "generated/macvlan_map.h"
#include "locations.h"

/* The `tc_index` of the frames that the egress passes to an ingress, where they must not count as the LAN's. Unlike the
 * mark, it survives a redirect on every kernel, and routing rules do not read it. */
enum { TC_INDEX_FROM_EGRESS = 0x6864 };

/* The loader sets the size. */
SEC("maps") struct bpf_map_def owners = {BPF_MAP_TYPE_HASH, sizeof(struct key), sizeof(struct owner), 1, 0};

INLINE struct owner *owner_at(u16 position)
{
    struct key key = {.device_list_position = position};
    return bpf_map_lookup_elem(&owners, &key);
}

/* The frame's VLAN ID, or zero. */
INLINE u16 vlan_of(struct __sk_buff *skb)
{
    u16 tag[2] = {};
    if (skb->vlan_present)
        return skb->vlan_tci & VLAN_VID_MASK;
    bpf_skb_load_bytes(skb, 2 * ETH_ALEN, tag, sizeof tag);
    int is_tagged = tag[0] == bpf_htons(ETH_P_8021Q) || tag[0] == bpf_htons(ETH_P_8021AD);
    return is_tagged ? bpf_ntohs(tag[1]) & VLAN_VID_MASK : 0;
}

/* The entry of a VLAN, if the host is a member. */
INLINE struct owner *host_vlan_of(u16 vlan)
{
    return owner_at(VLAN_POSITION + vlan);
}

/* The entry of a VLAN also stands for its unknown addresses, if it can have any. */
INLINE struct owner *owner_of(const u8 mac[ETH_ALEN], struct owner *host_vlan)
{
    struct key key = {};
    __builtin_memcpy(key.mac, mac, ETH_ALEN);
    struct owner *owner = bpf_map_lookup_elem(&owners, &key);
    if (owner)
        return owner;
    if (host_vlan)
        return host_vlan->kind == KIND_LEARNED ? host_vlan : 0;
    return owner_at(0);
}

/* Whether heddle gets a copy of the multicast frames of one of the host's addresses. */
INLINE int is_heard(const struct owner *host, const struct owner *host_vlan)
{
    return host->kind == KIND_PARENT_WITHOUT_GUESTS ? host_vlan != 0 : host->kind > KIND_LEARNED;
}

/* Whether an address of the host exchanges frames with one of heddle. */
INLINE int reaches(const struct owner *host, const struct owner *heddle, const struct owner *host_vlan)
{
    if (host->kind <= KIND_LEARNED || heddle->kind > KIND_LEARNED)
        return 0;
    return host->kind == KIND_DEVICE || host_vlan || heddle->kind == KIND_GUEST;
}

INLINE void copy_to_devices(struct __sk_buff *skb)
{
    for (u16 position = 1; position <= MAX_DEVICES; position++) {
        struct owner *owner = owner_at(position);
        if (!owner)
            return;
        bpf_clone_redirect(skb, owner->device, BPF_F_INGRESS);
    }
}

/* The copy is addressed to the parent, so that heddle's sockets do not receive it. */
INLINE void copy_to_parent(struct __sk_buff *skb, const u8 group[ETH_ALEN])
{
    struct owner *parent = owner_at(PARENT_POSITION);
    if (!parent || bpf_skb_store_bytes(skb, 0, parent->mac, ETH_ALEN, 0))
        return;
    bpf_clone_redirect(skb, parent->device, BPF_F_INGRESS);
    bpf_skb_store_bytes(skb, 0, group, ETH_ALEN, 0);
}

/* Workers send by packet sockets. Other senders, such as another program's macvlan devices, are on the LAN's side of
 * heddle. A frame that has arrived on a device can be of either side, since offload forwards such frames too. */
INLINE void learn_sender(struct __sk_buff *skb, const u8 mac[ETH_ALEN], u16 vlan)
{
    struct bpf_sock *socket = skb->sk;
    if (skb->ingress_ifindex)
        return;
    int is_worker = socket && socket->family == AF_PACKET;
    learn(mac, vlan, is_worker ? SIDE_HEDDLE : SIDE_LAN, !is_worker);
}

/* heddle's packet sockets receive what is redirected to the parent's ingress. */
INLINE int forward(struct __sk_buff *skb)
{
    u8 macs[2][ETH_ALEN];
    if (bpf_skb_load_bytes(skb, 0, macs, sizeof macs))
        return TC_ACT_UNSPEC;
    u16 vlan = vlan_of(skb);
    struct owner *host_vlan = host_vlan_of(vlan);
    struct owner *from = owner_of(macs[1], host_vlan);
    if (!from || from->kind == KIND_LEARNED)
        learn_sender(skb, macs[1], vlan);
    if (!from)
        return TC_ACT_UNSPEC;
    if (macs[0][0] & GROUP_BIT) {
        if (is_heard(from, host_vlan))
            bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
        if (from->kind > KIND_LEARNED)
            return TC_ACT_UNSPEC;
        copy_to_devices(skb);
        if (host_vlan || from->kind == KIND_GUEST)
            copy_to_parent(skb, macs[0]);
        return TC_ACT_UNSPEC;
    }
    struct owner *to = owner_of(macs[0], host_vlan);
    if (!to || !(reaches(from, to, host_vlan) || reaches(to, from, host_vlan)))
        return TC_ACT_UNSPEC;
    int is_configured = to->kind != KIND_LEARNED;
    u16 side = is_configured ? SIDE_UNKNOWN : locate(macs[0], vlan);
    if (is_configured || side == SIDE_HEDDLE)
        return bpf_redirect(to->device, BPF_F_INGRESS);
    if (side == SIDE_UNKNOWN)
        bpf_clone_redirect(skb, to->device, BPF_F_INGRESS);
    return TC_ACT_UNSPEC;
}

/* Egress. */
SEC("classifier") int heddle_macvlan(struct __sk_buff *skb)
{
    u32 tc_index = skb->tc_index;
    skb->tc_index = TC_INDEX_FROM_EGRESS;
    int action = forward(skb);
    if (action == TC_ACT_UNSPEC)
        skb->tc_index = tc_index;
    return action;
}

/* Ingress, after the packet sockets. Learns the LAN's addresses, and drops the copy of a multicast frame, which the
 * kernel would return to the device that sent it. */
SEC("classifier") int heddle_no_echo(struct __sk_buff *skb)
{
    u8 macs[2][ETH_ALEN];
    if (bpf_skb_load_bytes(skb, 0, macs, sizeof macs))
        return TC_ACT_UNSPEC;
    u16 vlan = vlan_of(skb);
    if (skb->tc_index == TC_INDEX_FROM_EGRESS)
        skb->tc_index = 0;
    else
        learn(macs[1], vlan, SIDE_LAN, skb->pkt_type == PACKET_HOST);
    if (!(macs[0][0] & GROUP_BIT))
        return TC_ACT_UNSPEC;
    struct owner *from = owner_of(macs[1], 0);
    return from && is_heard(from, host_vlan_of(vlan)) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}
