/* The tc programs of a parent with ipvlan networks: on the wire, their endpoints have the parent's MAC address.
 *
 * Everything else in heddle, offload included, sees each endpoint's own address. */
#include "tc.h"

enum { ETHERTYPE_ARP = 0x0608, ETHERTYPE_VLAN = 0x0081, VLAN_TAG = 4, VLAN_ID = 0x0fff, MAC = 6 };
/* Offsets from the start of the network header. */
enum { V4_DESTINATION = 16, V6_NEXT_HEADER = 6, V6_DESTINATION = 24, V6_PAYLOAD = 40, ARP_SENDER = 8, ARP_TARGET_IP = 24 };
enum { ICMPV6 = 58, ROUTER_SOLICITATION = 133, NEIGHBOR_SOLICITATION = 135, NEIGHBOR_ADVERTISEMENT = 136 };
/* Type and length of the source and the target link-layer address option, in network order. */
enum { SOURCE_ADDRESS_OPTION = 0x0101, TARGET_ADDRESS_OPTION = 0x0102 };

/* `Key` in dataplane/netdev/src/ipvlan.rs. The address is followed by zeroes. */
struct key {
    u16 vlan, address_length;
    u32 address[4];
};

struct mac {
    u16 words[3];
};

/* Maps an endpoint's IP addresses to its MAC address, and its MAC address to the parent's. The loader sets the size. */
SECTION("maps") struct map macs = {MAP_HASH, sizeof(struct key), sizeof(struct mac), 1, 0};

/* Ingress. Packet sockets see a frame before tc does, so a translated frame is received again: this time as
 * PACKET_OTHERHOST, which heddle takes and the host ignores. */
SECTION("classifier") int heddle_from_lan(struct skb *skb)
{
    if (skb->pkt_type != PACKET_HOST)
        return TC_NEXT;
    struct key key = {.vlan = skb->vlan_present ? skb->vlan_tci & VLAN_ID : 0, .address_length = 4};
    if (skb->protocol == ETHERTYPE_V4) {
        load_bytes(skb, ETHERNET + V4_DESTINATION, key.address, 4);
    } else if (skb->protocol == ETHERTYPE_ARP) {
        load_bytes(skb, ETHERNET + ARP_TARGET_IP, key.address, 4);
    } else if (skb->protocol == ETHERTYPE_V6) {
        key.address_length = 16;
        load_bytes(skb, ETHERNET + V6_DESTINATION, key.address, 16);
    } else {
        return TC_NEXT;
    }
    struct mac *own = map_lookup(&macs, &key), current;
    if (!own || load_bytes(skb, 0, &current, MAC))
        return TC_NEXT;
    /* If the parent has an endpoint's address, the frame would return here for ever. */
    if (!((own->words[0] ^ current.words[0]) | (own->words[1] ^ current.words[1]) | (own->words[2] ^ current.words[2])))
        return TC_NEXT;
    return store_bytes(skb, 0, own, MAC, 0) ? TC_DROP : redirect(skb->ifindex, REDIRECT_INGRESS);
}

/* Replaces the link-layer address in neighbour discovery (RFC 4861, 4.6.1), where Linux puts it: in the first option. */
INLINE int translate_discovery(struct skb *skb, u32 network, const struct mac *parent)
{
    u8 protocol, type;
    u32 icmp = network + V6_PAYLOAD;
    if (load_bytes(skb, network + V6_NEXT_HEADER, &protocol, 1) || protocol != ICMPV6 || load_bytes(skb, icmp, &type, 1))
        return 0;
    if (type != ROUTER_SOLICITATION && type != NEIGHBOR_SOLICITATION && type != NEIGHBOR_ADVERTISEMENT)
        return 0;
    u32 at = icmp + (type == ROUTER_SOLICITATION ? 8 : 24);
    u16 option[4];
    if (load_bytes(skb, at, option, sizeof option) || (option[0] != SOURCE_ADDRESS_OPTION && option[0] != TARGET_ADDRESS_OPTION))
        return 0;
    for (int word = 0; word < 3; word++)
        if (l4_csum_replace(skb, icmp + 2, option[word + 1], parent->words[word], 2))
            return -1;
    return store_bytes(skb, at + 2, parent, MAC, 0);
}

/* Egress. Workers put a VLAN tag into the frame, while offload puts it into the skb's metadata. */
SECTION("classifier") int heddle_to_lan(struct skb *skb)
{
    struct key key = {.address_length = MAC};
    u16 header[3];
    if (load_bytes(skb, MAC, key.address, MAC) || load_bytes(skb, 2 * MAC, header, sizeof header))
        return TC_NEXT;
    u32 network = ETHERNET, type = header[0];
    if (skb->vlan_present)
        key.vlan = skb->vlan_tci & VLAN_ID;
    else if (type == ETHERTYPE_VLAN)
        key.vlan = __builtin_bswap16(header[1]) & VLAN_ID, type = header[2], network += VLAN_TAG;
    struct mac *parent = map_lookup(&macs, &key);
    if (!parent)
        return TC_NEXT;
    if (type == ETHERTYPE_ARP && store_bytes(skb, network + ARP_SENDER, parent, MAC, 0))
        return TC_DROP;
    if (type == ETHERTYPE_V6 && translate_discovery(skb, network, parent))
        return TC_DROP;
    return store_bytes(skb, MAC, parent, MAC, 0) ? TC_DROP : TC_NEXT;
}
