/* The tc programs that repeat the pipeline's decisions. They know nothing of networks or policy.
 *
 *   container ── veth ── heddle_filter, heddle_veth ──┬── veth ── container
 *                                                     ├── VXLAN device ── heddle_tunnel
 *                                                     └── heddle_inner ── transit veth ── heddle_outer ──┬── TAP ── heddle_host
 *                                                                                                        ├── parent ── heddle_lan, heddle_parent
 *                                                                                                        └── underlay ── heddle_underlay, heddle_next_hop
 *
 * No redirect crosses from heddle's namespace into the host's except by a veth, so packets of the host, of parents
 * and of the underlay take the transit veth, with their target in the mark. */
#include "checksum.h"
#include "paths.h"
#include "templates.h"

enum { MMAPABLE = 1 << 10 };

/* What the socket filter has found for the packet that this CPU is receiving. */
struct verdict {
    u32 device;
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
    int is_from_container = !tunnel && !(device & ON_HOST);
    if (is_from_container && !is_checksum_in_place(skb, &packet))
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
    __sync_fetch_and_add(&of_pair->missed, packet.parts);
    __sync_fetch_and_add(&of_exact->missed, packet.parts);
    return MISS;
}

INLINE int to_container(struct skb *skb, u32 device)
{
    /* The near end of a veth has classed it as another host's. */
    change_type(skb, PACKET_HOST);
    return redirect_peer(device, 0);
}

INLINE u64 *bypassed(struct table *table, u32 parent)
{
    return &table->bypassed[below(PARENTS, parent)];
}

/* Packet sockets see a frame before tc does, so the look-up is in their filter. Hits never reach a worker.
 *
 * Other software can remove a parent's tc program, or end the chain before it. Its verdict is then left over, and workers get
 * every frame until the program runs again. */
INLINE int filter(struct skb *skb, u32 device)
{
    struct table *flows = only(&table);
    struct verdict *verdict = only(&verdicts);
    if (!flows || !verdict)
        return 0;
    if (verdict->device & PARENT)
        *bypassed(flows, verdict->device) = verdict->device;
    u32 slot = device & PARENT && *bypassed(flows, device) == device ? MISS : classify(skb, flows, device, 0);
    verdict->device = device, verdict->slot = slot, verdict->time_ns = coarse_nanoseconds();
    return slot == MISS ? -1 : 0;
}

/* Consumes the filter's verdict. While heddle is down there is no socket, and no verdict. */
INLINE u32 take_verdict(struct skb *skb, struct table *flows, u32 device)
{
    struct verdict *verdict = only(&verdicts);
    if (!verdict)
        return MISS;
    int is_current = verdict->device == device && coarse_nanoseconds() - verdict->time_ns < VERDICT_LIFETIME_NS;
    verdict->device = 0;
    return is_current ? verdict->slot : classify(skb, flows, device, 0);
}

/* The socket filter of a veth's near end. */
SECTION("socket") int heddle_filter(struct skb *skb)
{
    return skb->pkt_type == PACKET_OUTGOING ? 0 : filter(skb, skb->ifindex & ~(ON_HOST | PARENT));
}

/* The socket filter of a parent. */
SECTION("socket") int heddle_lan(struct skb *skb)
{
    return skb->pkt_type == PACKET_OUTGOING || skb->pkt_type == PACKET_HOST ? 0 : filter(skb, skb->ifindex | ON_HOST | PARENT);
}

/* Ingress of a veth's near end. */
SECTION("classifier") int heddle_veth(struct skb *skb)
{
    struct table *flows = only(&table);
    u32 slot = flows ? take_verdict(skb, flows, skb->ifindex & ~(ON_HOST | PARENT)) : MISS;
    if (slot == MISS)
        return TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    u32 device = flow->result.device;
    if (flow->result.vni)
        return send_to_peer(skb, flows, flow);
    if (!(device & ON_HOST))
        return to_container(skb, device);
    u32 tag = flow->result.tag;
    if (tag && vlan_push(skb, tag, __builtin_bswap16(tag >> 16)))
        return TC_DROP;
    skb->mark = device;
    return redirect_peer(flows->transit_inner, 0);
}

/* Ingress of a parent. */
SECTION("classifier") int heddle_parent(struct skb *skb)
{
    struct table *flows = skb->pkt_type == PACKET_HOST ? 0 : only(&table);
    if (!flows)
        return TC_NEXT;
    u32 device = skb->ifindex | ON_HOST | PARENT;
    if (*bypassed(flows, device) == device)
        *bypassed(flows, device) = 0;
    u32 slot = take_verdict(skb, flows, device);
    if (slot == MISS)
        return TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if ((flow->match.tag && vlan_pop(skb)) || (flow->flags & REWRITES && rewrite(skb, flow)))
        return TC_DROP;
    skb->mark = flow->result.device;
    return redirect_peer(flows->transit_outer, 0);
}

/* In a mark: the packet leaves by this device of heddle's namespace, which is no veth. */
#define EGRESS 0x20000000u

/* Prepares a decapsulated packet for its container or, without a `device` to match, for the workers. Returns the target, or zero. */
INLINE u32 from_peer(struct skb *skb, struct table *flows, u32 device, const struct tunnel_key *key)
{
    u32 slot = device ? classify(skb, flows, device & ~PARENT, key) : MISS;
    if (slot == MISS)
        return restore_outer(skb, &flows->underlay, key) ? 0 : flows->underlay.tap | EGRESS;
    const struct flow *flow = flow_at(flows, slot);
    return flow->flags & REWRITES && rewrite(skb, flow) ? 0 : flow->result.device;
}

INLINE int deliver(struct skb *skb, u32 target)
{
    if (target & EGRESS)
        return redirect(target & ~EGRESS, 0);
    return target ? to_container(skb, target) : TC_DROP;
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
    if (skb->tc_index == PROBE && !difference)
        learn_arrival(skb, &key);
    skb->tc_index = 0;
    return deliver(skb, from_peer(skb, flows, difference ? 0 : skb->ifindex, &key));
}

/* Ingress of the underlay's device. */
SECTION("classifier") int heddle_underlay(struct skb *skb)
{
    struct table *flows = skb->pkt_type == PACKET_HOST ? only(&table) : 0;
    struct tunnel_key key = {};
    u32 device = flows ? receive_from_peer(skb, &flows->underlay, &key) : 0;
    if (!device)
        return TC_NEXT;
    skb->mark = from_peer(skb, flows, device, &key);
    return redirect_peer(flows->transit_outer, 0);
}

/* Its egress. */
SECTION("classifier") int heddle_next_hop(struct skb *skb)
{
    struct table *flows = skb->tc_index == PROBE ? only(&table) : 0;
    if (flows) {
        skb->tc_index = 0;
        learn_next_hop(skb, &flows->underlay);
    }
    return TC_NEXT;
}

/* Egress of the host's TAP. */
SECTION("classifier") int heddle_host(struct skb *skb)
{
    struct table *flows = only(&table);
    u32 slot = flows ? classify(skb, flows, (skb->ifindex & ~PARENT) | ON_HOST, 0) : MISS;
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
    if (!(device & PARENT))
        return redirect(device & ~ON_HOST, REDIRECT_INGRESS);
    /* The veth's queue number would select the card's. */
    skb->queue_mapping = 0;
    return redirect(device & ~(ON_HOST | PARENT), 0);
}

/* Ingress of its other end. What the host's stack sends there has no mark. */
SECTION("classifier") int heddle_inner(struct skb *skb)
{
    u32 target = skb->mark;
    skb->mark = 0;
    return deliver(skb, target);
}
