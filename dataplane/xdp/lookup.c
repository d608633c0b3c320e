/* The socket lookup of netdev/src/sk_lookup.rs. */
#include "bpf.h"

/* The start of `struct bpf_sk_lookup`. Addresses are in network order, the local port in host order. */
struct lookup {
    u64 socket;
    u32 family, protocol, remote[6], local_ip4, local_ip6[4], local_port;
};

enum { AF_INET = 2, MAP_SOCKHASH = 18, SK_LOOKUP_F_REPLACE = 1, SK_PASS = 1 };

static long (*const sk_release)(void *socket) = (void *)86;
static long (*const sk_assign)(struct lookup *, void *socket, u64 flags) = (void *)124;

/* By address, port and protocol. The kernel removes a socket when it is closed. */
SECTION("maps") struct map sockets = {MAP_SOCKHASH, 3 * sizeof(u32), sizeof(u32), 2, 0};

SECTION("sk_lookup") int heddle_lookup(struct lookup *lookup)
{
    u32 key[3] = {lookup->local_ip4, lookup->local_port, lookup->protocol};
    void *socket = lookup->family == AF_INET ? map_lookup(&sockets, key) : 0;
    if (socket) {
        sk_assign(lookup, socket, SK_LOOKUP_F_REPLACE);
        sk_release(socket);
    }
    return SK_PASS;
}
