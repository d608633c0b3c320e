/* The tc programs of flow offload, which apply forwarding decisions cached by the userspace pipeline. They contain no policy.
 *
 *   container ── veth ── heddle_filter, heddle_veth ──┬── veth ── container
 *                                                     ├── VXLAN device ── heddle_tunnel
 *                                                     └── heddle_inner ── transit veth ── heddle_outer ──┬── TAP ── heddle_host
 *                                                                                                        └── parent ── heddle_lan, heddle_parent
 *
 * A guest's TAP is a device of the host, and has the flags of a parent. Its programs are heddle_vm_match and heddle_vm.
 *
 * No redirect crosses from heddle's namespace into the host's except by a veth, so packets of the host and of parents
 * take the transit veth, with their target in the mark. A tunnel peer's address does not fit the mark, so packets for
 * a peer carry their flow's slot number instead.
 *
 * Flows outlive the daemon. Once its lease has expired they admit no SYN, and those of one connection end when they are idle.
 *
 * With nginx behind a virtual IP, these programs take 6.7 % of the time. Rewriting by direct packet access instead of helpers makes that
 * 5.8 %, but needs a second version of `rewrite`, and unclones packets that are not rewritten. Omitting the look-up for any ports, or the
 * counters and the checksum's check, changes nothing measurable; all three together give 4.9 %. Exempting the tunnel from the host's conntrack
 * saves 2 % on an overlay, and would change what the host's firewall sees. */
#include "checksum.h"
#include "neighbors.h"
#ifdef HAS_SERVICE_FLOWS
#include "services.h"
#endif

/* The socket filter's look-up result for the packet that this CPU is receiving. */
struct verdict {
    u32 device;
    u32 slot;
    /* A timestamp from just before the look-up, with its lowest bits replaced by bits of the skb's address to identify the packet. */
    u64 stamp;
};

enum { ADDRESS_BITS = (1 << 20) - 1 };

/* A verdict from before the tc program was attached must expire. But a packet whose verdict expires is looked up twice, and so can be
 * counted twice, duplicated or lost. A hypervisor can stop a CPU between the two programs, and the coarse clock can jump by several ticks. */
#define VERDICT_LIFETIME_NS (SECOND / 2)

SECTION("maps") struct map table = {MAP_ARRAY, 4, sizeof(struct table), 1, MMAPABLE};
SECTION("maps") struct map verdicts = {MAP_PERCPU_ARRAY, 4, sizeof(struct verdict), 1, 0};

/* Continues with the program's version in `tracking.c`, if that is loaded. It starts again from the beginning. */
#ifdef HAS_SERVICE_FLOWS
#define PREFER_TRACKING(skb, programs, index) (void)0
#else
#define PREFER_TRACKING tail_call
#define find_service_flow(table, packet, bytes, backlog, unmarked, now, is_from_host) ((void)(backlog), MISS)
SECTION("maps") struct map filters = {MAP_PROG_ARRAY, 4, 4, 1, 0};
SECTION("maps") struct map classifiers = {MAP_PROG_ARRAY, 4, 4, 2, 0};
/* Not part of `classifiers`, since a pinned map has to keep its size. */
SECTION("maps") struct map host_classifier = {MAP_PROG_ARRAY, 4, 4, 1, 0};
#endif

/* Tells packets apart whose verdicts can interleave on one CPU: since Linux 6.18, PREEMPT_RT lets one softirq preempt another. */
INLINE u64 address_bits(const struct skb *skb)
{
    u64 address = (u64)skb;
    asm volatile("" : "+r"(address));
    /* The verifier allows no shift of a pointer, but it allows the difference of two. */
    u64 shifted = address - (u64)single_entry(&verdicts);
    return shifted >> 8 & ADDRESS_BITS;
}

/* Records a connection's first SYN-ACK in the client's flow, whose later events depend on it. Earlier data has no effect on
 * conntrack, but an earlier FIN has. */
INLINE int record_syn_ack(struct table *table, const struct flow *reply)
{
    u32 slot = reply->request_slot;
    if (table->tags[mask_index(SLOTS, slot)] != reply->request_tag || (reply->request_tag & STATE_MASK) != LIVE)
        return 0;
    u64 *events = &flow_at(table, slot)->events, old = *(volatile u64 *)events;
    return !(old & FIN) && __sync_val_compare_and_swap(events, old, NEW_SYN_ACK) == old;
}

/* The default timeouts of conntrack: `IdleTimeout` in `pipelines/src/tables/conntrack/state.rs`. */
#define TCP_IDLE_NS (7860 * SECOND)
#define UDP_IDLE_NS (120 * SECOND)

/* Records the use of a connection's flow after the lease has expired, unless it has been idle for too long. An ACL allows replies only
 * while their connection lasts. */
INLINE int is_still_in_use(const struct table *table, struct flow *flow, u64 now)
{
    u64 used = flow->used_ns, since = used > table->lease_ns ? used : table->lease_ns;
    if (now > since + (flow->match.protocol == TCP ? TCP_IDLE_NS : UDP_IDLE_NS))
        return 0;
    if (now > used)
        flow->used_ns = now;
    return 1;
}

/* Whether the packet may use its matching flow. If so, updates the flow's events. */
INLINE int admit(struct table *table, struct flow *flow, const struct backlog *backlog, const struct packet *packet, u64 now)
{
    u32 flags = packet->tcp_flags;
    if (!fits(flow, packet) || (now > table->lease_ns && flow->match.ports && !is_still_in_use(table, flow, now)))
        return 0;
    if (flow->admission == WITH_SYN_ACK) {
        if ((flags & (SYN | ACK | RST | FIN)) != (SYN | ACK) || !record_syn_ack(table, flow))
            return 0;
    } else if (flow->match.ports && flags & (SYN | RST)) {
        /* SYN and RST take the slow path, because their effect on conntrack depends on their order. */
        return 0;
    }
    if (flow->admission != AT_ONCE) {
        /* Without a daemon, nothing would end the wait. */
        if (flow->admission == AFTER_BACKLOG && is_waiting(backlog) && !is_daemon_down(table, now))
            return 0;
        flow->admission = AT_ONCE;
    }
    u64 events = flags & FIN ? FIN | NEW_FIN : NEW_DATA;
    if (flow->match.ports && (flow->events & events) != events)
        __sync_fetch_and_or(&flow->events, events);
    return 1;
}

/* Looks up the packet's flow, first with wildcard (zero) ports, and returns its slot or MISS. Parents and guests have no service flows. */
INLINE u32 classify(struct skb *skb, struct table *table, u32 device, const struct tunnel_key *tunnel, u64 now, int has_worker, int is_guest)
{
    struct packet packet = {.key.device = device};
    if (tunnel) {
        __builtin_memcpy(packet.key.peer, tunnel->remote, 16);
        packet.key.vni = tunnel->vni | TUNNELLED;
    }
    if (!parse(skb, &packet) || (now > table->lease_ns && (!table->lease_ns || packet.tcp_flags & SYN)))
        return MISS;
    int is_from_container = !tunnel && !(device & ON_HOST);
    if ((is_from_container || is_guest) && !is_checksum_in_place(skb, &packet))
        return MISS;
    u64 pair = hash_pair(table, &packet.key), unmarked = hash_unmarked(table, &packet.key, pair), exact = mix(unmarked, packet.ports);
    struct backlog *of_pair = backlog(table, device, pair), *of_exact = backlog(table, device, exact), *own = of_pair;
    u32 slot = find(table, &packet.key, pair);
    if (slot == MISS) {
        packet.key.ports = packet.ports, own = of_exact;
        slot = find(table, &packet.key, exact);
    }
    if (slot != MISS)
        slot = admit(table, flow_at(table, slot), own, &packet, now) ? slot : MISS;
    else if (!(device & PARENT) && packet.key.protocol == TCP)
        slot = find_service_flow(table, &packet, skb->len, has_worker ? of_exact : 0, unmarked, now, !tunnel && !is_from_container);
    if (slot != MISS) {
        __sync_fetch_and_add(&flow_at(table, slot)->packets, 1);
        __sync_fetch_and_add(&flow_at(table, slot)->bytes, skb->len);
        return slot;
    }
    __sync_fetch_and_add(&of_pair->missed, packet.parts);
    __sync_fetch_and_add(&of_exact->missed, packet.parts);
    return MISS;
}

INLINE int to_container(struct skb *skb, u32 device)
{
    /* heddle's end of a veth has set PACKET_OTHERHOST. */
    change_type(skb, PACKET_HOST);
    return redirect_peer(device, 0);
}

/* From heddle's namespace to a container, or by the transit veth to a device of the host. */
INLINE int deliver(struct skb *skb, const struct table *table, u32 device)
{
    if (!(device & ON_HOST))
        return to_container(skb, device);
    skb->mark = device;
    return redirect_peer(table->transit_inner, 0);
}

INLINE int to_parent(struct skb *skb, u32 index)
{
    /* Clear the receive queue's number, which would otherwise select the NIC's transmit queue. */
    skb->queue_mapping = 0;
    return redirect(index, 0);
}

INLINE int to_host_device(struct skb *skb, u32 device)
{
    return device & PARENT ? to_parent(skb, device & ~(ON_HOST | PARENT)) : redirect(device & ~ON_HOST, REDIRECT_INGRESS);
}

/* The flag of an skb mark that holds a flow's slot number. It is unambiguous, since no device has PARENT without ON_HOST. */
#define IS_SLOT PARENT

/* The skb mark for a flow's slot. It includes bits of the flow's hash, because the slot may be reused while a packet is queued. */
INLINE u32 slot_mark(const struct table *table, u32 slot)
{
    u32 hash = table->tags[mask_index(SLOTS, slot)] >> HASH_SHIFT;
    return IS_SLOT | ((hash * SLOTS | slot % SLOTS) & (IS_SLOT - 1));
}

/* Applies a flow that begins on a parent or on a guest's TAP. Only packets for containers and peers need the transit veth. */
INLINE int forward_on_host(struct skb *skb, struct table *table, u32 slot)
{
    const struct flow *flow = flow_at(table, slot);
    if ((flow->match.tag && vlan_pop(skb)) || (flow->flags & REWRITES && rewrite(skb, flow)))
        return TC_DROP;
    u32 device = flow->result.device, tag = flow->result.tag;
    if (!(device & ON_HOST)) {
        skb->mark = flow->result.vni ? slot_mark(table, slot) : device;
        return redirect_peer(table->transit_outer, 0);
    }
    if (tag && vlan_push(skb, tag, __builtin_bswap16(tag >> 16)))
        return TC_DROP;
    return to_host_device(skb, device);
}

INLINE u64 *bypassed(struct table *table, u32 parent)
{
    return &table->bypassed[mask_index(PARENTS, parent)];
}

/* Packet sockets see a frame before tc does, so the look-up is in their filter. Hits never reach a worker.
 *
 * Other software can remove a parent's tc program, or end the chain before it. Its verdict is then left over, and workers get
 * every frame until the program runs again. */
INLINE int filter(struct skb *skb, u32 device, int is_guest)
{
    struct table *flows = single_entry(&table);
    struct verdict *verdict = single_entry(&verdicts);
    if (!flows || !verdict)
        return 0;
    if (verdict->device & PARENT)
        *bypassed(flows, verdict->device) = verdict->device;
    u64 now = coarse_nanoseconds();
    u32 slot = device & PARENT && *bypassed(flows, device) == device ? MISS : classify(skb, flows, device, 0, now, 1, is_guest);
    verdict->device = device, verdict->slot = slot;
    verdict->stamp = ((now - ADDRESS_BITS) & ~(u64)ADDRESS_BITS) | address_bits(skb);
    return slot == MISS ? -1 : 0;
}

/* Consumes the filter's verdict. Without a socket, there is no verdict. */
INLINE u32 take_verdict(struct skb *skb, struct table *flows, u32 device, int is_guest)
{
    struct verdict *verdict = single_entry(&verdicts);
    if (!verdict)
        return MISS;
    struct verdict copy = *verdict;
    u64 now = coarse_nanoseconds();
    int is_current = copy.device == device && (copy.stamp & ADDRESS_BITS) == address_bits(skb) && now - copy.stamp < VERDICT_LIFETIME_NS;
    verdict->device = 0;
    if (!is_current && !(device & ON_HOST))
        PREFER_TRACKING(skb, &classifiers, 0);
    return is_current ? copy.slot : classify(skb, flows, device, 0, now, 0, is_guest);
}

/* The packet socket filter on heddle's end of a container's veth. */
SECTION("socket") int heddle_filter(struct skb *skb)
{
    if (skb->pkt_type == PACKET_OUTGOING)
        return 0;
    PREFER_TRACKING(skb, &filters, 0);
    return filter(skb, skb->ifindex & ~(ON_HOST | PARENT), 0);
}

/* The packet socket filter on the parent device of a macvlan or ipvlan network. */
SECTION("socket") int heddle_lan(struct skb *skb)
{
    return skb->pkt_type == PACKET_OUTGOING || skb->pkt_type == PACKET_HOST ? 0 : filter(skb, skb->ifindex | ON_HOST | PARENT, 0);
}

/* The packet socket filter on a guest's TAP. */
SECTION("socket") int heddle_vm_match(struct skb *skb)
{
    return skb->pkt_type == PACKET_OUTGOING ? 0 : filter(skb, skb->ifindex | ON_HOST | PARENT, 1);
}

/* The tc ingress program on heddle's end of a container's veth. */
SECTION("classifier") int heddle_veth(struct skb *skb)
{
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_NEXT;
    u32 device = skb->ifindex & ~(ON_HOST | PARENT), slot = take_verdict(skb, flows, device, 0);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? redirect(device, 0) : TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    if (flow->result.vni)
        return to_device(skb, &flows->underlay, &flow->result);
    u32 tag = flow->result.tag;
    if (tag && vlan_push(skb, tag, __builtin_bswap16(tag >> 16)))
        return TC_DROP;
    return deliver(skb, flows, flow->result.device);
}

INLINE int receive_on_host(struct skb *skb, int is_guest)
{
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_NEXT;
    u32 device = skb->ifindex | ON_HOST | PARENT;
    if (*bypassed(flows, device) == device)
        *bypassed(flows, device) = 0;
    u32 slot = take_verdict(skb, flows, device, is_guest);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? to_parent(skb, skb->ifindex) : TC_NEXT;
    return forward_on_host(skb, flows, slot);
}

/* The tc ingress program on the parent device of a macvlan or ipvlan network. */
SECTION("classifier") int heddle_parent(struct skb *skb)
{
    return skb->pkt_type == PACKET_HOST ? TC_NEXT : receive_on_host(skb, 0);
}

/* The tc ingress program on a guest's TAP. The program of `isolate.c` follows it. */
SECTION("classifier") int heddle_vm(struct skb *skb)
{
    return receive_on_host(skb, 1);
}

/* Ingress of the VXLAN device, whose socket is bound to all of the host's addresses. */
SECTION("classifier") int heddle_tunnel(struct skb *skb)
{
    PREFER_TRACKING(skb, &classifiers, 1);
    struct table *flows = single_entry(&table);
    struct tunnel_key key = {};
    if (!flows || read_tunnel(skb, &flows->underlay, &key))
        return TC_DROP;
    u32 difference = 0;
    for (int word = 0; word < 4; word++)
        difference |= key.local[word] ^ flows->underlay.address[word];
    u64 now = coarse_nanoseconds();
    u32 slot = difference ? MISS : classify(skb, flows, skb->ifindex & ~PARENT, &key, now, 1, 0);
    if (slot == MISS) {
        int action = difference ? TC_NEXT : answer_peer(skb, flows, &key, now);
        if (action != TC_NEXT)
            return action;
        return restore_outer(skb, &flows->underlay, &key) ? TC_DROP : redirect(flows->underlay.tap, 0);
    }
    const struct flow *flow = flow_at(flows, slot);
    return flow->flags & REWRITES && rewrite(skb, flow) ? TC_DROP : deliver(skb, flows, flow->result.device);
}

/* Egress of the host's TAP. */
SECTION("classifier") int heddle_host(struct skb *skb)
{
    PREFER_TRACKING(skb, &host_classifier, 0);
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_NEXT;
    u32 device = (skb->ifindex & ~PARENT) | ON_HOST, slot = classify(skb, flows, device, 0, coarse_nanoseconds(), 1, 0);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? redirect(skb->ifindex, REDIRECT_INGRESS) : TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    skb->mark = flow->result.vni ? slot_mark(flows, slot) : flow->result.device;
    return redirect(flows->transit_outer, REDIRECT_INGRESS);
}

/* Ingress of the transit veth's end in the host's namespace. */
SECTION("classifier") int heddle_outer(struct skb *skb)
{
    u32 device = skb->mark;
    if (!(device & ON_HOST))
        return device ? redirect_peer(skb->ifindex, 0) : TC_DROP;
    skb->mark = 0;
    return to_host_device(skb, device);
}

/* Ingress of the transit veth's end in heddle's namespace. Packets from the host's own stack have no mark, and are dropped. */
SECTION("classifier") int heddle_inner(struct skb *skb)
{
    u32 target = skb->mark;
    skb->mark = 0;
    if (!(target & IS_SLOT))
        return target ? to_container(skb, target) : TC_DROP;
    struct table *flows = single_entry(&table);
    if (!flows || target != slot_mark(flows, target))
        return TC_DROP;
    return to_device(skb, &flows->underlay, &flow_at(flows, target)->result);
}
