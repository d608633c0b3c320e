/* The tc programs of a parent on which the host has macvlan devices in bridge mode.
 *
 * The kernel bridges only between macvlan devices, and a switch sends no frame back by the port that it came from. So
 * frames between those devices and heddle's endpoints are taken from the parent's egress.
 *
 * Frames for a device go to its own ingress: on the parent's, heddle would receive its own frames. */
#include "tc.h"

/* `MAX_DEVICES` in dataplane/netdev/src/macvlan.rs. */
enum { MAX_DEVICES = 64 };
enum { MAC = 6, GROUP_BIT = 1, ENDPOINT = 0 };

/* `Key` in dataplane/netdev/src/macvlan.rs: a MAC address, or a position in the list of devices, counted from 1. The other field is zero. */
struct key {
    u8 mac[MAC];
    u16 position;
};

/* The index of a macvlan device, or ENDPOINT. The loader sets the size. */
SECTION("maps") struct map owners = {MAP_HASH, sizeof(struct key), sizeof(u32), 1, 0};

INLINE u32 *owner(const u8 mac[MAC])
{
    struct key key = {};
    __builtin_memcpy(key.mac, mac, MAC);
    return map_lookup(&owners, &key);
}

INLINE void copy_to_devices(struct skb *skb)
{
    for (u16 position = 1; position <= MAX_DEVICES; position++) {
        struct key key = {.position = position};
        u32 *device = map_lookup(&owners, &key);
        if (!device)
            return;
        clone_redirect(skb, *device, REDIRECT_INGRESS);
    }
}

/* Egress. heddle's packet sockets receive what is redirected to the parent's ingress. */
SECTION("classifier") int heddle_macvlan(struct skb *skb)
{
    u8 macs[2][MAC];
    u32 *from = load_bytes(skb, 0, macs, sizeof macs) ? 0 : owner(macs[1]);
    if (!from)
        return TC_NEXT;
    if (macs[0][0] & GROUP_BIT) {
        if (*from == ENDPOINT)
            copy_to_devices(skb);
        else
            clone_redirect(skb, skb->ifindex, REDIRECT_INGRESS);
        return TC_NEXT;
    }
    u32 *to = owner(macs[0]);
    if (!to || (*from == ENDPOINT) == (*to == ENDPOINT))
        return TC_NEXT;
    return redirect(*to == ENDPOINT ? skb->ifindex : *to, REDIRECT_INGRESS);
}

/* Ingress, after the packet sockets. The kernel would return the copy of a multicast frame to the device that sent it. */
SECTION("classifier") int heddle_no_echo(struct skb *skb)
{
    u8 macs[2][MAC];
    if (load_bytes(skb, 0, macs, sizeof macs) || !(macs[0][0] & GROUP_BIT))
        return TC_NEXT;
    u32 *from = owner(macs[1]);
    return from && *from != ENDPOINT ? TC_DROP : TC_NEXT;
}
