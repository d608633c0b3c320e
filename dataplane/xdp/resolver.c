/* The tc program of netdev/src/resolver_guard.rs, on the egress of a container's `lo`. */
#include "tc.h"

/* 127.0.0.11, port 53 and the bits of a fragment, in network order. */
enum { RESOLVER = 0x0b00007f, DNS_PORT = 0x3500, FRAGMENT_BITS = 0xff3f, WITHOUT_OPTIONS = 0x45 };

struct headers {
    u8 version_and_length, class;
    u16 length, id, fragment;
    u8 ttl, protocol;
    u16 checksum;
    u32 source, destination;
    u16 source_port, destination_port;
};

static u64 (*const socket_cookie)(struct skb *) = (void *)46;

/* The cookies of the sockets that may reach the engine. */
SECTION("maps") struct map sockets = {MAP_HASH, sizeof(u64), sizeof(u32), 1, 0};

SECTION("classifier") int heddle_resolver(struct skb *skb)
{
    struct headers ip;
    if (skb->protocol != ETHERTYPE_V4 || load_bytes(skb, ETHERNET, &ip, sizeof(ip)))
        return TC_NEXT;
    /* A source route could replace the destination. */
    if (ip.version_and_length != WITHOUT_OPTIONS)
        return TC_DROP;
    if (ip.destination != RESOLVER || (ip.destination_port == DNS_PORT && !(ip.fragment & FRAGMENT_BITS)))
        return TC_NEXT;
    u64 cookie = socket_cookie(skb);
    return map_lookup(&sockets, &cookie) ? TC_NEXT : TC_DROP;
}
