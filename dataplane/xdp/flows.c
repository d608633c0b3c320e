/* The tc programs that repeat the pipeline's decisions. They know nothing of networks or policy.
 *
 *   container ── veth ── heddle_filter, heddle_veth ──┬── veth ── container
 *                                                     ├── heddle_inner ── transit veth ── heddle_outer ── TAP ── heddle_host
 *                                                     └── VXLAN device ── heddle_tunnel
 *
 * No redirect crosses from heddle's namespace into the host's except by a veth, so packets of the host take the transit
 * veth, with their target in the mark. */
#include "templates.h"
#include "vxlan.h"

enum { MMAPABLE = 1 << 10 };

/* What the socket filter has found for the packet that this CPU is receiving. */
struct verdict {
    u32 ifindex;
    u32 slot;
    u64 time_ns;
};

/* One tick of the coarse clock at most. A verdict from before the tc program was attached is never consumed. */
#define VERDICT_LIFETIME_NS 11000000

SECTION("maps") struct map table = {MAP_ARRAY, 4, sizeof(struct table), 1, MMAPABLE};
SECTION("maps") struct map verdicts = {MAP_PERCPU_ARRAY, 4, sizeof(struct verdict), 1, 0};

INLINE void *only(void *map)
{
    u32 zero = 0;
    return map_lookup(map, &zero);
}

/* Whether the packet may take a flow that matches it. Records it there if so. */
INLINE int admit(struct flow *flow, const struct backlog *backlog, const struct packet *packet, u32 length)
{
    u32 flags = packet->tcp_flags;
    if (!fits(flow, packet))
        return 0;
    /* Workers track the start of connections. */
    if (flags & SYN) {
        int is_expected = flow->admission == WITH_SYN_ACK && (flags & (ACK | FIN | RST)) == ACK;
        if (flow->match.ports && !is_expected)
            return 0;
    }
    if (flow->admission != AT_ONCE) {
        /* It would overtake packets that wait for a worker. */
        if (flow->admission == AFTER_BACKLOG && (long long)(backlog->missed - backlog->forwarded) > 0)
            return 0;
        flow->admission = AT_ONCE;
    }
    __sync_fetch_and_add(&flow->packets, 1);
    __sync_fetch_and_add(&flow->bytes, length);
    if (flow->match.ports)
        flow->ending = (flow->ending & FIN) | (flags & (FIN | RST));
    return 1;
}

/* The slot of the packet's flow, or MISS. A flow for any ports has zeroes in their place. */
INLINE u32 classify(struct skb *skb, struct table *table, u32 device, const struct tunnel_key *tunnel)
{
    struct packet packet = {.key.device = device};
    if (tunnel) {
        __builtin_memcpy(packet.key.peer, tunnel->remote, 16);
        packet.key.vni = tunnel->vni | TUNNELLED;
    }
    if (coarse_nanoseconds() > table->lease_ns || !parse(skb, &packet))
        return MISS;
    u64 pair = hash_pair(table, &packet.key), exact = mix(pair, packet.ports);
    struct backlog *of_pair = backlog(table, device, pair), *of_exact = backlog(table, device, exact), *own = of_pair;
    u32 slot = find(table, &packet.key, pair);
    if (slot == MISS) {
        packet.key.ports = packet.ports, own = of_exact;
        slot = find(table, &packet.key, exact);
    }
    if (slot != MISS) {
        if (admit(flow_at(table, slot), own, &packet, skb->len))
            return slot;
    } else if ((packet.tcp_flags & (SYN | ACK | FIN | RST)) == SYN) {
        slot = open_connection(table, &packet, pair, skb->len);
        if (slot != MISS)
            return slot;
    }
    __sync_fetch_and_add(&of_pair->missed, 1);
    __sync_fetch_and_add(&of_exact->missed, 1);
    return MISS;
}

INLINE int to_container(struct skb *skb, u32 device)
{
    /* The near end of a veth has classed it as another host's. */
    change_type(skb, PACKET_HOST);
    return redirect_peer(device, 0);
}

/* Packet sockets see a frame before tc does, so the look-up is here. Hits never reach a worker. */
SECTION("socket") int heddle_filter(struct skb *skb)
{
    struct table *flows = only(&table);
    struct verdict *verdict = only(&verdicts);
    if (!flows || !verdict || skb->pkt_type == PACKET_OUTGOING)
        return 0;
    u32 slot = classify(skb, flows, skb->ifindex, 0);
    verdict->ifindex = skb->ifindex, verdict->slot = slot, verdict->time_ns = coarse_nanoseconds();
    return slot == MISS ? -1 : 0;
}

/* Ingress of a veth's near end. */
SECTION("classifier") int heddle_veth(struct skb *skb)
{
    struct table *flows = only(&table);
    struct verdict *verdict = only(&verdicts);
    if (!flows || !verdict)
        return TC_NEXT;
    /* While heddle is down there is no socket, and no verdict. */
    int is_current = verdict->ifindex == skb->ifindex && coarse_nanoseconds() - verdict->time_ns < VERDICT_LIFETIME_NS;
    u32 slot = is_current ? verdict->slot : classify(skb, flows, skb->ifindex, 0);
    verdict->ifindex = 0;
    if (slot == MISS)
        return TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    u32 device = flow->result.device;
    if (flow->result.vni)
        return to_peer(skb, &flows->underlay, &flow->result);
    if (!(device & ON_HOST))
        return to_container(skb, device);
    skb->mark = device;
    return redirect_peer(flows->transit_inner, 0);
}

/* Ingress of the VXLAN device, whose socket is bound to all of the host's addresses. */
SECTION("classifier") int heddle_tunnel(struct skb *skb)
{
    struct table *flows = only(&table);
    struct tunnel_key key = {};
    if (!flows || read_tunnel(skb, &flows->underlay, &key))
        return TC_DROP;
    u32 difference = 0;
    for (int word = 0; word < 4; word++)
        difference |= key.local[word] ^ flows->underlay.address[word];
    u32 slot = difference ? MISS : classify(skb, flows, skb->ifindex, &key);
    if (slot == MISS)
        return to_workers(skb, &flows->underlay, &key);
    const struct flow *flow = flow_at(flows, slot);
    return flow->flags & REWRITES && rewrite(skb, flow) ? TC_DROP : to_container(skb, flow->result.device);
}

/* Egress of the host's TAP. */
SECTION("classifier") int heddle_host(struct skb *skb)
{
    struct table *flows = only(&table);
    u32 slot = flows ? classify(skb, flows, skb->ifindex | ON_HOST, 0) : MISS;
    if (slot == MISS)
        return TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    skb->mark = flow->result.device;
    return redirect(flows->transit_outer, REDIRECT_INGRESS);
}

/* Ingress of the transit veth's end in the host's namespace. */
SECTION("classifier") int heddle_outer(struct skb *skb)
{
    u32 device = skb->mark;
    if (!(device & ON_HOST))
        return device ? redirect_peer(skb->ifindex, 0) : TC_DROP;
    skb->mark = 0;
    return redirect(device & ~ON_HOST, REDIRECT_INGRESS);
}

/* Ingress of its other end. What the host's stack sends there has no mark. */
SECTION("classifier") int heddle_inner(struct skb *skb)
{
    u32 device = skb->mark;
    skb->mark = 0;
    return device ? to_container(skb, device) : TC_DROP;
}
