/* Redirects heddle's frames to the AF_XDP socket of their receive queue, for all XDP programs. Without a socket they are
 * dropped, so that the host's stack does not answer them while heddle is down. */
#pragma once

#include "bpf.h"

/* Sockets by receive queue. */
struct map sockets SECTION("maps") = { MAP_XSKMAP, sizeof(u32), sizeof(u32), 256, 0 };

/* Frame counters, per CPU. Frames in the last three are also counted as passed. */
struct counters {
    u64 taken;
    u64 passed;
    u64 unserved;
    u64 malformed;
    u64 fragments;
    u64 unknown_vni;
};

struct map counters SECTION("maps") = { MAP_PERCPU_ARRAY, sizeof(u32), sizeof(struct counters), 1, 0 };

INLINE struct counters *cpu_counters(void)
{
    u32 first = 0;
    return map_lookup(&counters, &first);
}

INLINE int redirect_to_socket(struct xdp_md *context, struct counters *count)
{
    int action = redirect_map(&sockets, context->rx_queue_index, XDP_DROP);
    if (action == XDP_REDIRECT)
        count->taken++;
    else
        count->unserved++;
    return action;
}

/* These programs use no GPL-only helper, but the kernel logs a notice for a program without a licence. */
char licence[] SECTION("license") = "Dual MIT/GPL";
