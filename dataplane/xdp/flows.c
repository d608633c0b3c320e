/* The tc programs of flow offload, which apply forwarding decisions cached by the userspace pipeline. They contain no
 * policy.
 *
 *   container ── veth ── heddle_filter, heddle_veth ──┬── veth ── container
 *                                                     ├── VXLAN device ── heddle_tunnel
 *                                                     └── heddle_inner ── transit veth
 *
 *   transit veth ── heddle_outer ──┬── TAP ── heddle_host
 *                                  └── parent ── heddle_lan, heddle_parent
 *
 * A guest's TAP and a port of kind `device` have the flags of a parent. heddle takes all their frames, so their
 * programs are heddle_vm_match and heddle_vm.
 *
 * No redirect crosses between heddle's namespace and the host's except by a veth, so such packets take the transit
 * veth, with their target in the mark. A tunnel peer's address does not fit the mark, so packets for a peer carry their
 * flow's slot number instead.
 *
 * Flows outlive the daemon. Once its lease has expired they admit no SYN, and those of one connection end when they are
 * idle.
 *
 * Headers are rewritten with helpers, since direct packet access would unclone packets that stay unchanged. */
#include "checksum.h"
#include "generated/conntrack_parameters.h"
#include "neighbors.h"
#ifdef HAS_SERVICE_FLOWS
#include "balancer.h"
#endif

/* The socket filter's look-up result for the packet that this CPU is receiving. */
struct verdict {
    u32 device;
    u32 slot;
    /* A timestamp from just before the look-up, with its lowest bits replaced by bits of the skb's address to identify
     * the packet. */
    u64 stamp;
};

enum { ADDRESS_BITS = (1 << 20) - 1 };

/* A socket filter returns the number of bytes that the socket receives. */
enum { KEEP_FRAME = -1 };

/* A verdict from before the tc program was attached must expire. But a packet whose verdict expires is looked up twice,
 * and so can be counted twice, duplicated or lost. A hypervisor can stop a CPU between the two programs, and the coarse
 * clock can jump by several ticks. */
#define VERDICT_LIFETIME_NS (NSEC_PER_SEC / 2)

SEC("maps") struct bpf_map_def table = {BPF_MAP_TYPE_ARRAY, sizeof(u32), sizeof(struct table), 1, BPF_F_MMAPABLE};
SEC("maps") struct bpf_map_def verdicts = {BPF_MAP_TYPE_PERCPU_ARRAY, sizeof(u32), sizeof(struct verdict), 1, 0};

/* Continues with the program's version in `tracking.c`, if that is loaded. It starts again from the beginning. */
#ifdef HAS_SERVICE_FLOWS
#define PREFER_TRACKING(skb, programs, index) (void)0
#else
#define PREFER_TRACKING bpf_tail_call
#define find_service_flow(skb, table, packet, backlog, ...) ((void)(backlog), MISS)
#define find_balancer_flow(...) MISS
SEC("maps") struct bpf_map_def filters = {BPF_MAP_TYPE_PROG_ARRAY, sizeof(u32), sizeof(u32), 1, 0};
SEC("maps") struct bpf_map_def classifiers = {BPF_MAP_TYPE_PROG_ARRAY, sizeof(u32), sizeof(u32), 2, 0};
/* These are not part of the first two, since a pinned map has to keep its size. */
SEC("maps") struct bpf_map_def lan_filter = {BPF_MAP_TYPE_PROG_ARRAY, sizeof(u32), sizeof(u32), 1, 0};
SEC("maps") struct bpf_map_def lan_classifier = {BPF_MAP_TYPE_PROG_ARRAY, sizeof(u32), sizeof(u32), 1, 0};
SEC("maps") struct bpf_map_def host_classifier = {BPF_MAP_TYPE_PROG_ARRAY, sizeof(u32), sizeof(u32), 1, 0};
#endif

/* Tells packets apart whose verdicts can interleave on one CPU: since Linux 6.18, PREEMPT_RT lets one softirq preempt
 * another. */
INLINE u64 address_bits(const struct __sk_buff *skb)
{
    u64 address = (u64)skb;
    barrier_var(address);
    /* The verifier allows no shift of a pointer, but it allows the difference of two. */
    u64 shifted = address - (u64)single_entry(&verdicts);
    return shifted >> 8 & ADDRESS_BITS;
}

/* Records a connection's first SYN-ACK in the client's flow, whose later events depend on it. Earlier data has no
 * effect on conntrack, but an earlier FIN has.
 *
 * The client's slot may have been retired or reused since a worker installed the reply, so its tag is compared. If a
 * packet or a replay changes the events meanwhile, the compare-and-swap fails, and the SYN-ACK goes to a worker. */
INLINE int record_syn_ack(struct table *table, const struct flow *reply)
{
    u32 slot = reply->parameters[PARAMETER_REQUEST_SLOT];
    u64 tag = reply->parameters[PARAMETER_REQUEST_TAG];
    if (table->tags[mask_index(SLOTS, slot)] != tag || FIELD_GET(TAG_STATE, tag) != TAG_LIVE)
        return 0;
    u64 *events = &flow_at(table, slot)->events;
    u64 old = *(volatile u64 *)events;
    return !(old & TCPHDR_FIN) && __sync_val_compare_and_swap(events, old, EVENT_SYN_ACK) == old;
}

/* Records the use of a connection's flow after the lease has expired, unless it has been idle for too long. An ACL
 * allows replies only while their connection lasts. Other CPUs store the time too. It does not matter which store wins,
 * since they differ by far less than the timeouts. */
INLINE int is_still_in_use(const struct table *table, struct flow *flow, u64 now)
{
    u64 used = flow->notes.changed_ns;
    u64 since = used > table->lease_ns ? used : table->lease_ns;
    int is_tcp = flow->decision.matched.protocol == IPPROTO_TCP;
    if (now > since + (is_tcp ? TCP_IDLE_SECONDS : UDP_IDLE_SECONDS) * NSEC_PER_SEC)
        return 0;
    if (now > used)
        flow->notes.changed_ns = now;
    return 1;
}

/* Whether the packet may use its matching flow. If so, updates the flow's events. */
INLINE int admit(struct table *table, struct flow *flow, const struct backlog *backlog, const struct packet *packet,
                 u64 now)
{
    u32 flags = packet->tcp_flags;
    if (!fits(&flow->decision, packet) || lacks_daemon(table, flow, now) ||
        (now > table->lease_ns && flow->decision.matched.ports && !is_still_in_use(table, flow, now)))
        return 0;
    if (flow->admission == ADMIT_WITH_SYN_ACK) {
        if ((flags & CONTROL_FLAGS) != SYN_ACK || !record_syn_ack(table, flow))
            return 0;
    } else if (flow->decision.matched.ports && flags & (TCPHDR_SYN | TCPHDR_RST)) {
        /* SYN and RST take the slow path, because their effect on conntrack depends on their order. */
        return 0;
    }
    if (flow->admission != ADMIT_AT_ONCE) {
        /* Without a daemon, nothing would end the wait. */
        if (flow->admission == ADMIT_AFTER_BACKLOG && is_waiting(backlog) && !is_daemon_down(table, now))
            return 0;
        /* Workers write this word only before the flow is live, and every program stores the same value. */
        flow->admission = ADMIT_AT_ONCE;
    }
    u64 events = flags & TCPHDR_FIN ? TCPHDR_FIN | EVENT_FIN : EVENT_DATA;
    /* `Entry::take_events` clears these bits concurrently. If it does so right after this test, its replay stands for
     * this packet too. */
    if (flow->decision.matched.ports && (flow->events & events) != events)
        __sync_fetch_and_or(&flow->events, events);
    return 1;
}

/* As `PortClasses::of`. Branches would multiply the paths that the verifier follows. Only UDP flows have CLASS_DHCP. */
INLINE u64 port_classes(const struct packet *packet)
{
    u64 source = bpf_ntohs(source_port(packet->ports)), destination = bpf_ntohs(destination_port(packet->ports));
    u64 is_low_source = is_negative(source - FIRST_EPHEMERAL_PORT);
    u64 is_low_destination = is_negative(destination - FIRST_EPHEMERAL_PORT);
    u64 is_syn = packet->tcp_flags / TCPHDR_SYN & ~packet->tcp_flags / TCPHDR_ACK;
    u64 is_dhcp = is_in_range(destination, DHCP_SERVER_PORT, DHCP_SERVER_PORT + 2) |
                  is_in_range(destination, DHCP6_CLIENT_PORT, DHCP6_CLIENT_PORT + 2);
    u64 is_to_stack =
        is_in_range(destination, DNS_PORT, DNS_PORT + 1) | is_negative(FIRST_SHARED_PORT - 1 - destination);
    u64 may_clash = is_negative(FIRST_SHARED_PORT - 1 - source) | (is_syn & is_low_source);
    return (is_low_source & is_low_destination) * CLASS_NO_EPHEMERAL_PORT | is_low_destination * CLASS_LOW_DESTINATION |
           is_dhcp * CLASS_DHCP | is_to_stack * CLASS_TO_HOST_STACK | may_clash * CLASS_CLASHING_SOURCE;
}

/* Looks up the packet's flow, first with wildcard (zero) ports, and returns its slot or MISS. Devices with the flags
 * of a parent have only the service flows of a balancer. */
INLINE u32 classify(struct __sk_buff *skb, struct table *table, u32 device, const struct bpf_tunnel_key *tunnel,
                    u64 now, int has_worker, int is_guest)
{
    struct packet packet = {.key.device = device};
    if (tunnel) {
        __builtin_memcpy(packet.key.peer, tunnel->remote_ipv6, 16);
        packet.key.vni = tunnel->tunnel_id | TUNNEL_FLAG;
    }
    if (!parse(skb, &packet) || (now > table->lease_ns && (!table->lease_ns || packet.tcp_flags & TCPHDR_SYN)))
        return MISS;
    int is_from_container = !tunnel && !(device & DEVICE_ON_HOST);
    if ((is_from_container || is_guest) && !is_checksum_in_place(skb, &packet))
        return MISS;
    u64 pair = hash_fields(table, &packet.key);
    u64 unmarked = hash_unmarked(table, &packet.key, pair);
    u64 exact = mix_hash(unmarked, packet.ports);
    struct backlog *of_pair = backlog(table, device, pair);
    struct backlog *of_exact = backlog(table, device, exact);
    struct backlog *own = of_pair;
    u32 slot = find(table, &packet.key, pair);
    if (slot == MISS || flow_at(table, slot)->notes.flags & port_classes(&packet)) {
        packet.key.ports = packet.ports;
        own = of_exact;
        slot = find(table, &packet.key, exact);
    }
    if (slot != MISS)
        slot = admit(table, flow_at(table, slot), own, &packet, now) ? slot : MISS;
    else if (device & DEVICE_PARENT)
        slot = find_balancer_flow(table, &packet, address_bits(skb), has_worker ? of_exact : 0, unmarked, now);
    else if (packet.key.protocol == IPPROTO_TCP)
        slot = find_service_flow(skb, table, &packet, has_worker ? of_exact : 0, unmarked, now,
                                 !tunnel && !is_from_container, tunnel != 0);
    if (slot != MISS) {
        __sync_fetch_and_add(&flow_at(table, slot)->packets, 1);
        __sync_fetch_and_add(&flow_at(table, slot)->bytes, skb->len);
        return slot;
    }
    /* Either kind of flow may be installed before a worker has forwarded this packet. */
    __sync_fetch_and_add(&of_pair->missed, packet.parts);
    __sync_fetch_and_add(&of_exact->missed, packet.parts);
    return MISS;
}

/* Gives an untagged frame the headers and the tag of a flow's result. Returns zero on success. */
INLINE long edit(struct __sk_buff *skb, const struct decision *decision, const struct patch *patch)
{
    return (decision->flags & FLAG_REWRITE && rewrite(skb, decision, patch)) ||
           (decision->result.tag && push_tag(skb, decision->result.tag));
}

INLINE int to_container(struct __sk_buff *skb, u32 device)
{
    /* heddle's end of a veth has set PACKET_OTHERHOST. */
    bpf_skb_change_type(skb, PACKET_HOST);
    return bpf_redirect_peer(device, 0);
}

/* From heddle's namespace to a container, or by the transit veth to a device of the host. */
INLINE int deliver(struct __sk_buff *skb, const struct table *table, u32 device)
{
    if (!(device & DEVICE_ON_HOST))
        return to_container(skb, device);
    skb->mark = device;
    return bpf_redirect_peer(table->transit_inner, 0);
}

INLINE int to_parent(struct __sk_buff *skb, u32 index)
{
    /* Clear the receive queue's number, which would otherwise select the NIC's transmit queue. */
    skb->queue_mapping = 0;
    return bpf_redirect(index, 0);
}

INLINE int to_host_device(struct __sk_buff *skb, u32 device)
{
    return device & DEVICE_PARENT ? to_parent(skb, device & ~(DEVICE_ON_HOST | DEVICE_PARENT))
                                  : bpf_redirect(device & ~DEVICE_ON_HOST, BPF_F_INGRESS);
}

/* The flag of an skb mark that holds a flow's slot number. It is unambiguous, since no device has DEVICE_PARENT without
 * DEVICE_ON_HOST. */
#define IS_SLOT DEVICE_PARENT

/* The skb mark for a flow's slot. It includes bits of the flow's hash, because the slot may be reused while a packet is
 * queued. */
INLINE u32 slot_mark(const struct table *table, u32 slot)
{
    u32 hash = FIELD_GET(TAG_HASH, table->tags[mask_index(SLOTS, slot)]);
    return IS_SLOT | ((hash * SLOTS | slot % SLOTS) & (IS_SLOT - 1));
}

/* Applies a flow that begins on a parent or on a guest's TAP. Only packets for containers and peers need the transit
 * veth. */
INLINE int forward_on_host(struct __sk_buff *skb, struct table *table, u32 slot)
{
    struct patch patch = {};
    if (slot & HAS_PATCH) {
        const volatile struct patch *latest = single_entry(&patches);
        if (!latest)
            return TC_ACT_SHOT;
        patch = *(const struct patch *)latest;
        barrier_data(&patch);
        /* A softirq that has preempted this one may have replaced it. */
        if (latest->packet != address_bits(skb))
            return TC_ACT_SHOT;
    }
    const struct decision *decision = &flow_at(table, slot)->decision;
    if ((decision->matched.tag && bpf_skb_vlan_pop(skb)) || edit(skb, decision, &patch))
        return TC_ACT_SHOT;
    u32 device = decision->result.device;
    if (!(device & DEVICE_ON_HOST)) {
        skb->mark = decision->result.vni ? slot_mark(table, slot) : device;
        return bpf_redirect_peer(table->transit_outer, 0);
    }
    return to_host_device(skb, device);
}

INLINE u64 *bypassed(struct table *table, u32 parent)
{
    return &table->bypassed_parents[mask_index(BYPASSED_PARENTS, parent)];
}

/* Packet sockets see a frame before tc does, so the look-up is in their filter. Hits never reach a worker.
 *
 * Other software can remove a parent's tc program, or end the chain before it. Its verdict is then left over, and
 * workers get every frame until the program runs again. */
INLINE int filter(struct __sk_buff *skb, u32 device, int is_guest)
{
    struct table *flows = single_entry(&table);
    struct verdict *verdict = single_entry(&verdicts);
    if (!flows || !verdict)
        return 0;
    if (verdict->device & DEVICE_PARENT)
        *bypassed(flows, verdict->device) = verdict->device;
    u64 now = bpf_ktime_get_coarse_ns();
    int is_bypassed = device & DEVICE_PARENT && *bypassed(flows, device) == device;
    u32 slot = is_bypassed ? MISS : classify(skb, flows, device, 0, now, 1, is_guest);
    verdict->device = device;
    verdict->slot = slot;
    verdict->stamp = ((now - ADDRESS_BITS) & ~(u64)ADDRESS_BITS) | address_bits(skb);
    return slot == MISS ? KEEP_FRAME : 0;
}

/* Consumes the filter's verdict. Without a socket, there is no verdict. */
INLINE u32 take_verdict(struct __sk_buff *skb, struct table *flows, u32 device, int is_guest)
{
    struct verdict *verdict = single_entry(&verdicts);
    if (!verdict)
        return MISS;
    struct verdict copy = *verdict;
    u64 now = bpf_ktime_get_coarse_ns();
    int is_current = copy.device == device && (copy.stamp & ADDRESS_BITS) == address_bits(skb) &&
                     now - copy.stamp < VERDICT_LIFETIME_NS;
    verdict->device = 0;
    if (is_current)
        return copy.slot;
    if (device & DEVICE_ON_HOST)
        PREFER_TRACKING(skb, &lan_classifier, 0);
    else
        PREFER_TRACKING(skb, &classifiers, VETH_CLASSIFIER);
    return classify(skb, flows, device, 0, now, 0, is_guest);
}

/* The packet socket filter on heddle's end of a container's veth. */
SEC("socket") int heddle_filter(struct __sk_buff *skb)
{
    if (skb->pkt_type == PACKET_OUTGOING)
        return 0;
    PREFER_TRACKING(skb, &filters, 0);
    return filter(skb, skb->ifindex & ~(DEVICE_ON_HOST | DEVICE_PARENT), 0);
}

#ifndef HAS_SERVICE_FLOWS
/* The packet socket filter on the parent device of a macvlan or ipvlan network. */
SEC("socket") int heddle_lan(struct __sk_buff *skb)
{
    if (skb->pkt_type == PACKET_OUTGOING || skb->pkt_type == PACKET_HOST)
        return 0;
    PREFER_TRACKING(skb, &lan_filter, 0);
    return filter(skb, skb->ifindex | DEVICE_ON_HOST | DEVICE_PARENT, 0);
}
#endif

/* The packet socket filter on a guest's TAP or a port of kind `device`. */
SEC("socket") int heddle_vm_match(struct __sk_buff *skb)
{
    if (skb->pkt_type == PACKET_OUTGOING)
        return 0;
    PREFER_TRACKING(skb, &lan_filter, 0);
    return filter(skb, skb->ifindex | DEVICE_ON_HOST | DEVICE_PARENT, 1);
}

/* The tc ingress program on heddle's end of a container's veth. */
SEC("classifier") int heddle_veth(struct __sk_buff *skb)
{
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_ACT_UNSPEC;
    u32 device = skb->ifindex & ~(DEVICE_ON_HOST | DEVICE_PARENT);
    u32 slot = take_verdict(skb, flows, device, 0);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? bpf_redirect(device, 0) : TC_ACT_UNSPEC;
    const struct decision *decision = &flow_at(flows, slot)->decision;
    if (edit(skb, decision, &(struct patch){}))
        return TC_ACT_SHOT;
    if (decision->result.vni)
        return to_device(skb, &flows->underlay, &decision->result);
    return deliver(skb, flows, decision->result.device);
}

INLINE int receive_on_host(struct __sk_buff *skb, int is_guest)
{
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_ACT_UNSPEC;
    u32 device = skb->ifindex | DEVICE_ON_HOST | DEVICE_PARENT;
    if (*bypassed(flows, device) == device)
        *bypassed(flows, device) = 0;
    u32 slot = take_verdict(skb, flows, device, is_guest);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? to_parent(skb, skb->ifindex) : TC_ACT_UNSPEC;
    return forward_on_host(skb, flows, slot);
}

#ifndef HAS_SERVICE_FLOWS
/* The tc ingress program on the parent device of a macvlan or ipvlan network. */
SEC("classifier") int heddle_parent(struct __sk_buff *skb)
{
    return skb->pkt_type == PACKET_HOST ? TC_ACT_UNSPEC : receive_on_host(skb, 0);
}
#endif

/* The tc ingress program on a guest's TAP or a port of kind `device`. The filter of `isolate.rs` follows it. */
SEC("classifier") int heddle_vm(struct __sk_buff *skb)
{
    return receive_on_host(skb, 1);
}

/* Ingress of the VXLAN device, whose socket is bound to all of the host's addresses. */
SEC("classifier") int heddle_tunnel(struct __sk_buff *skb)
{
    PREFER_TRACKING(skb, &classifiers, TUNNEL_CLASSIFIER);
    struct table *flows = single_entry(&table);
    struct bpf_tunnel_key key = {};
    if (!flows || read_tunnel(skb, &flows->underlay, &key))
        return TC_ACT_SHOT;
    u32 difference = 0;
    for (int word = 0; word < 4; word++)
        difference |= key.local_ipv6[word] ^ flows->underlay.address[word];
    u64 now = bpf_ktime_get_coarse_ns();
    u32 slot = difference ? MISS : classify(skb, flows, skb->ifindex & ~DEVICE_PARENT, &key, now, 1, 0);
    if (slot == MISS) {
        int action = difference ? TC_ACT_UNSPEC : answer_peer(skb, flows, &key, now);
        if (action != TC_ACT_UNSPEC)
            return action;
        return restore_outer(skb, &flows->underlay, &key) ? TC_ACT_SHOT : bpf_redirect(flows->underlay.tap, 0);
    }
    const struct decision *decision = &flow_at(flows, slot)->decision;
    if (edit(skb, decision, &(struct patch){}))
        return TC_ACT_SHOT;
    return deliver(skb, flows, decision->result.device);
}

/* Egress of the host's TAP. */
SEC("classifier") int heddle_host(struct __sk_buff *skb)
{
    PREFER_TRACKING(skb, &host_classifier, 0);
    struct table *flows = single_entry(&table);
    if (!flows)
        return TC_ACT_UNSPEC;
    u32 device = (skb->ifindex & ~DEVICE_PARENT) | DEVICE_ON_HOST;
    u32 slot = classify(skb, flows, device, 0, bpf_ktime_get_coarse_ns(), 1, 0);
    if (slot == MISS)
        return answer_on_device(skb, flows, device) ? bpf_redirect(skb->ifindex, BPF_F_INGRESS) : TC_ACT_UNSPEC;
    const struct decision *decision = &flow_at(flows, slot)->decision;
    if (edit(skb, decision, &(struct patch){}))
        return TC_ACT_SHOT;
    u32 target = decision->result.device;
    if (target & DEVICE_ON_HOST) {
        skb->mark = 0;
        return to_host_device(skb, target);
    }
    skb->mark = decision->result.vni ? slot_mark(flows, slot) : target;
    return bpf_redirect(flows->transit_outer, BPF_F_INGRESS);
}

/* Ingress of the transit veth's end in the host's namespace. */
SEC("classifier") int heddle_outer(struct __sk_buff *skb)
{
    u32 device = skb->mark;
    if (!(device & DEVICE_ON_HOST))
        return device ? bpf_redirect_peer(skb->ifindex, 0) : TC_ACT_SHOT;
    skb->mark = 0;
    return to_host_device(skb, device);
}

/* Ingress of the transit veth's end in heddle's namespace. Packets from the host's own stack have no mark, and are
 * dropped. */
SEC("classifier") int heddle_inner(struct __sk_buff *skb)
{
    u32 target = skb->mark;
    skb->mark = 0;
    if (!(target & IS_SLOT))
        return target ? to_container(skb, target) : TC_ACT_SHOT;
    struct table *flows = single_entry(&table);
    if (!flows || target != slot_mark(flows, target))
        return TC_ACT_SHOT;
    return to_device(skb, &flows->underlay, &flow_at(flows, target)->decision.result);
}

/* Is never attached. It succeeds if the kernel's tunnel keys have a local address. */
SEC("classifier") int heddle_probe(struct __sk_buff *skb)
{
    struct bpf_tunnel_key key = {};
    return bpf_skb_set_tunnel_key(skb, &key, sizeof key, 0) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}
