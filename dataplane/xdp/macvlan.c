/* The tc programs of a parent on which the host has macvlan devices in bridge mode, or heddle has guests.
 *
 * The kernel bridges only between macvlan devices, and a switch sends no frame back by the port that it came from. So
 * frames between those devices and heddle's endpoints are taken from the parent's egress, as are those between the
 * parent's own address and guests.
 *
 * Frames for a device go to its own ingress: on the parent's, heddle would receive its own frames. */
#include "tc.h"

/* The constants and types of dataplane/netdev/src/macvlan.rs. */
enum { MAX_DEVICES = 64, PARENT_POSITION = 0xffff };
enum { ENDPOINT, GUEST, LEARNED, DEVICE, PARENT, PARENT_WITHOUT_GUESTS };
enum { MAC = 6, GROUP_BIT = 1 };

/* A MAC address, or a position in the list of devices, counted from 1. The other field is zero. The key of zeroes stands for all
 * unknown addresses. */
struct key {
    u8 mac[MAC];
    u16 position;
};

struct owner {
    /* The device whose ingress takes the owner's frames. */
    u32 device;
    u8 mac[MAC];
    u16 kind;
};

/* The loader sets the size. */
SECTION("maps") struct map owners = {MAP_HASH, sizeof(struct key), sizeof(struct owner), 1, 0};

INLINE struct owner *owner_at(u16 position)
{
    struct key key = {.position = position};
    return map_lookup(&owners, &key);
}

INLINE struct owner *owner_of(const u8 mac[MAC])
{
    struct key key = {};
    __builtin_memcpy(key.mac, mac, MAC);
    struct owner *owner = map_lookup(&owners, &key);
    return owner ? owner : owner_at(0);
}

/* Whether an address of the host exchanges frames with one of heddle. */
INLINE int reaches(const struct owner *host, const struct owner *heddle)
{
    return host->kind == DEVICE ? heddle->kind <= LEARNED : host->kind == PARENT && heddle->kind == GUEST;
}

INLINE void copy_to_devices(struct skb *skb)
{
    for (u16 position = 1; position <= MAX_DEVICES; position++) {
        struct owner *owner = owner_at(position);
        if (!owner)
            return;
        clone_redirect(skb, owner->device, REDIRECT_INGRESS);
    }
}

/* The copy is addressed to the parent, so that heddle's sockets do not receive it. */
INLINE void copy_to_parent(struct skb *skb, const u8 group[MAC])
{
    struct owner *parent = owner_at(PARENT_POSITION);
    if (!parent || store_bytes(skb, 0, parent->mac, MAC, 0))
        return;
    clone_redirect(skb, parent->device, REDIRECT_INGRESS);
    store_bytes(skb, 0, group, MAC, 0);
}

/* Egress. heddle's packet sockets receive what is redirected to the parent's ingress. */
SECTION("classifier") int heddle_macvlan(struct skb *skb)
{
    u8 macs[2][MAC];
    struct owner *from = load_bytes(skb, 0, macs, sizeof macs) ? 0 : owner_of(macs[1]);
    if (!from || from->kind == PARENT_WITHOUT_GUESTS)
        return TC_NEXT;
    if (macs[0][0] & GROUP_BIT) {
        if (from->kind <= LEARNED)
            copy_to_devices(skb);
        else
            clone_redirect(skb, skb->ifindex, REDIRECT_INGRESS);
        if (from->kind == GUEST)
            copy_to_parent(skb, macs[0]);
        return TC_NEXT;
    }
    struct owner *to = owner_of(macs[0]);
    if (!to || !(reaches(from, to) || reaches(to, from)))
        return TC_NEXT;
    if (to->kind != LEARNED)
        return redirect(to->device, REDIRECT_INGRESS);
    /* An unknown address can be behind heddle or on the LAN. */
    clone_redirect(skb, to->device, REDIRECT_INGRESS);
    return TC_NEXT;
}

/* Ingress, after the packet sockets. The kernel would return the copy of a multicast frame to the device that sent it. */
SECTION("classifier") int heddle_no_echo(struct skb *skb)
{
    u8 macs[2][MAC];
    if (load_bytes(skb, 0, macs, sizeof macs) || !(macs[0][0] & GROUP_BIT))
        return TC_NEXT;
    struct owner *from = owner_of(macs[1]);
    return from && (from->kind == DEVICE || from->kind == PARENT) ? TC_DROP : TC_NEXT;
}
