/* The tc programs that repeat the pipeline's decisions. They know nothing of networks or policy.
 *
 *   container ── veth ── heddle_filter, heddle_veth ──┬── veth ── container
 *                                                     │
 *                      heddle_inner ── transit veth ── heddle_outer ── TAP ── heddle_host
 *
 * No redirect crosses from heddle's namespace into the host's except by a veth, so packets of the host take the transit
 * veth, with their target in the mark. */
#include "flows.h"

/* `struct __sk_buff`. */
struct skb {
    u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority, ingress_ifindex, ifindex;
    u32 unused[33];
    u32 gso_size;
};

enum { TC_NEXT = -1, TC_DROP = 2, REDIRECT_INGRESS = 1, PACKET_HOST = 0, PACKET_OUTGOING = 4 };
enum { CSUM_PSEUDO_HEADER = 1 << 4, CSUM_ZERO_IS_NONE = 1 << 5, MMAPABLE = 1 << 10 };
enum { ETHERNET = 14, TCP = 6, UDP = 17, FIN = 1, SYN = 2, RST = 4, ACK = 16, ECN = 3 };

/* The source's half of a word with both ports. */
#define SOURCE_PORT 0xffffu

static long (*const store_bytes)(struct skb *, u32 offset, const void *from, u32 length, u64 flags) = (void *)9;
static long (*const l4_csum_replace)(struct skb *, u32 offset, u64 from, u64 to, u64 flags) = (void *)11;
static long (*const redirect)(u32 ifindex, u64 flags) = (void *)23;
static long (*const load_bytes)(const struct skb *, u32 offset, void *to, u32 length) = (void *)26;
static long (*const change_type)(struct skb *, u32 type) = (void *)32;
static long (*const redirect_peer)(u32 ifindex, u64 flags) = (void *)155;
static u64 (*const coarse_nanoseconds)(void) = (void *)160;

/* What the socket filter has found for the packet that this CPU is receiving. */
struct verdict {
    u32 ifindex;
    u32 slot;
};
#define MISS 0xffffffffu

SECTION("maps") struct map table = {MAP_ARRAY, 4, sizeof(struct table), 1, MMAPABLE};
SECTION("maps") struct map verdicts = {MAP_PERCPU_ARRAY, 4, sizeof(struct verdict), 1, 0};

/* The start of a frame. Two bytes in front align the IP header. */
struct __attribute__((aligned(4))) frame {
    u16 padding, macs[6], ethertype;
    union {
        struct {
            u8 version, class;
            u16 length, identification, fragment;
            u8 ttl, protocol;
            u16 checksum;
            u32 source, destination, transport[5];
        } v4;
        struct {
            u8 version, class;
            u16 label, length;
            u8 protocol, ttl;
            u32 source[4], destination[4], transport[5];
        } v6;
    };
};

/* A whole TCP or UDP packet without tags, options or extension headers. */
struct packet {
    union fields key;
    u32 ports, tcp_flags;
    /* The length of its longest segment, from the IP header on. */
    u32 longest;
};

INLINE void *only(void *map)
{
    u32 zero = 0;
    return map_lookup(map, &zero);
}

INLINE int parse(struct skb *skb, struct packet *packet)
{
    struct frame frame = {};
    u32 length = skb->len, ip_length, headers, offset_and_flags;
    /* Keeps the verifier from losing the bounds in a copy. */
    u64 loaded = length;
    asm volatile("" : "+r"(loaded));
    if (loaded > sizeof frame - 2)
        loaded = sizeof frame - 2;
    if (loaded < ETHERNET + 28 || skb->vlan_present || load_bytes(skb, 0, frame.macs, loaded))
        return 0;
    union fields *key = &packet->key;
    if (frame.ethertype == __builtin_bswap16(0x0800)) {
        if (frame.v4.version != 0x45 || frame.v4.fragment & __builtin_bswap16(0x3fff) || frame.v4.ttl <= 1)
            return 0;
        key->protocol = frame.v4.protocol, key->dscp = frame.v4.class >> 2;
        key->source[0] = frame.v4.source, key->destination[0] = frame.v4.destination;
        packet->ports = frame.v4.transport[0], offset_and_flags = frame.v4.transport[3];
        headers = 20, ip_length = __builtin_bswap16(frame.v4.length);
    } else if (frame.ethertype == __builtin_bswap16(0x86dd)) {
        if (frame.v6.version >> 4 != 6 || frame.v6.ttl <= 1)
            return 0;
        key->is_v6 = 1, key->protocol = frame.v6.protocol, key->dscp = (frame.v6.version & 15) << 2 | frame.v6.class >> 6;
        __builtin_memcpy(key->source, frame.v6.source, 16);
        __builtin_memcpy(key->destination, frame.v6.destination, 16);
        packet->ports = frame.v6.transport[0], offset_and_flags = frame.v6.transport[3];
        headers = 40, ip_length = 40 + __builtin_bswap16(frame.v6.length);
    } else {
        return 0;
    }
    if (key->protocol == TCP && (offset_and_flags & 0xf0) >= 0x50)
        headers += (offset_and_flags & 0xf0) >> 2, packet->tcp_flags = offset_and_flags >> 8 & 0xff;
    else if (key->protocol == UDP)
        headers += 8;
    else
        return 0;
    for (int word = 0; word < 3; word++)
        key->macs[word] = frame.macs[2 * word] | (u32)frame.macs[2 * word + 1] << 16;
    packet->longest = skb->gso_size ? headers + skb->gso_size : ip_length;
    return ip_length + ETHERNET == length && headers <= ip_length && packet->ports & SOURCE_PORT && packet->ports & ~SOURCE_PORT;
}

/* The hash of a flow for any ports. `key` must have none. */
INLINE u64 hash_pair(const struct table *table, const union fields *key)
{
    u64 hash = table->seed;
    for (int word = 0; word < 7; word++)
        hash = mix(hash, key->words[word]);
    return hash;
}

INLINE u32 first_slot(u64 hash)
{
    return hash >> 32 & (SLOTS - WAYS);
}

INLINE struct flow *flow_at(struct table *table, u32 slot)
{
    /* Keeps the compiler from dropping the mask, which the verifier needs. */
    asm volatile("" : "+r"(slot));
    return &table->flows[slot & (SLOTS - 1)];
}

/* The slot is derived from its tag, so that no CPU reads it before the tag that has published it. */
INLINE u32 find(struct table *table, const union fields *key, u64 hash)
{
    u32 bucket = first_slot(hash);
    u64 wanted = hash << HASH_SHIFT | LIVE, tag = 0;
    for (u32 way = 0; way < WAYS && (tag & ~WAY_MASK) != wanted; way++)
        tag = *(volatile u64 *)&table->tags[bucket + way];
    if ((tag & ~WAY_MASK) != wanted)
        return MISS;
    u32 slot = bucket + (tag >> STATE_BITS & (WAYS - 1));
    u64 difference = 0;
    for (int word = 0; word < 7; word++)
        difference |= table->flows[slot].match.words[word] ^ key->words[word];
    return difference ? MISS : slot;
}

INLINE struct backlog *backlog(struct table *table, u32 device, u64 hash)
{
    return &table->backlogs[device % BACKLOG_ROWS * BACKLOG_COLUMNS + (hash >> 56)];
}

/* Whether the packet may take a flow that matches it. Records it there if so. */
INLINE int admit(struct flow *flow, const struct backlog *backlog, const struct packet *packet, u32 length)
{
    u32 flags = packet->tcp_flags;
    if (packet->longest > flow->mtu)
        return 0;
    /* Workers track the start of connections, and rewrite TCP options. */
    if (flags & SYN) {
        int is_expected = flow->admission == WITH_SYN_ACK && (flags & (ACK | FIN | RST)) == ACK;
        if (flow->flags & CLAMPS_MSS || (flow->match.ports && !is_expected))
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

/* Claims a free slot, or returns NULL. The search has no branches, each of which the verifier would follow to the end. */
INLINE u64 *claim(struct table *table, u64 hash)
{
    u64 *tags = &table->tags[first_slot(hash)], way = 0, all_taken = 1;
    for (int next = 0; next < WAYS - 1; next++) {
        u64 state = tags[next] & STATE_MASK;
        asm volatile("" : "+r"(state));
        all_taken &= state | state >> 1;
        way += all_taken;
    }
    return __sync_val_compare_and_swap(&tags[way], FREE, CLAIMED_BY_PROGRAM) == FREE ? &tags[way] : 0;
}

/* Fills a claimed slot with a template's copy for one client port, and publishes it. */
INLINE u32 instantiate(struct table *table, u64 *tag, u64 hash, const struct flow *template, u32 port, u64 admission)
{
    u32 slot = tag - table->tags;
    struct flow *flow = flow_at(table, slot);
    __builtin_memcpy(flow, template, __builtin_offsetof(struct flow, packets));
    flow->match.ports |= port, flow->result.ports |= port;
    flow->packets = flow->bytes = flow->ending = flow->notes[0] = flow->notes[1] = flow->notes[2] = 0;
    flow->admission = admission, flow->user_flags = template->user_flags;
    __sync_lock_test_and_set(tag, hash << HASH_SHIFT | slot % WAYS << STATE_BITS | LIVE);
    return slot;
}

/* Makes `key` that of the replies to packets that leave with `sent`, for any ports. */
INLINE void reverse(union fields *key, const union fields *sent)
{
    *key = *sent;
    key->ports = 0, key->dscp = 0;
    key->macs[0] = sent->macs[1] >> 16 | sent->macs[2] << 16;
    key->macs[1] = sent->macs[2] >> 16 | sent->macs[0] << 16;
    key->macs[2] = sent->macs[0] >> 16 | sent->macs[1] << 16;
    __builtin_memcpy(key->source, sent->destination, 16);
    __builtin_memcpy(key->destination, sent->source, 16);
}

/* Creates the flow of a connection's replies from their template, unless another connection has such a flow. */
INLINE int expect_reply(struct table *table, union fields *key, const struct flow *request, u32 client_port)
{
    reverse(key, &request->result);
    u64 pair = hash_pair(table, key);
    key->ports = request->result.ports >> 16;
    u32 template = find(table, key, mix(pair, key->ports));
    key->ports |= client_port << 16;
    u64 exact = mix(pair, key->ports);
    if (template == MISS || find(table, key, exact) != MISS)
        return 0;
    u64 *tag = claim(table, exact);
    if (tag)
        instantiate(table, tag, exact, flow_at(table, template), client_port << 16, WITH_SYN_ACK);
    return tag != 0;
}

/* Creates the flows of a SYN's connection, if there is a template for it. Returns the SYN's slot, or MISS. */
INLINE u32 open_connection(struct table *table, struct packet *packet, u64 pair, u32 length)
{
    u32 client_port = packet->ports & SOURCE_PORT;
    packet->key.ports = packet->ports & ~SOURCE_PORT;
    u32 slot = find(table, &packet->key, mix(pair, packet->key.ports));
    struct flow *template = flow_at(table, slot);
    if (slot == MISS || template->credit <= 0 || packet->longest > template->mtu)
        return MISS;
    u64 exact = mix(pair, packet->ports), *tag = claim(table, exact);
    if (!tag)
        return MISS;
    if (template->admission == TEMPLATE_WITH_REPLY && !expect_reply(table, &packet->key, template, client_port)) {
        *tag = FREE;
        return MISS;
    }
    __sync_fetch_and_add(&template->credit, -1);
    __sync_fetch_and_add(&template->packets, 1);
    __sync_fetch_and_add(&template->bytes, length);
    return instantiate(table, tag, exact, template, client_port, AT_ONCE);
}

/* The slot of the packet's flow, or MISS. A flow for any ports has zeroes in their place. */
INLINE u32 classify(struct skb *skb, struct table *table, u32 device)
{
    struct packet packet = {.key.device = device};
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

INLINE u32 fold(u32 sum)
{
    sum = (sum & 0xffff) + (sum >> 16);
    return (sum + (sum >> 16)) & 0xffff;
}

/* Returns zero on success. The checksum of IPv4 is updated as in RFC 1624, equation 3. */
INLINE long rewrite(struct skb *skb, const struct flow *flow)
{
    const union fields *result = &flow->result;
    struct frame frame = {};
    u32 hops = flow->flags & DECREMENTS_TTL ? 1 : 0, transport;
    long failed;
    if (result->is_v6) {
        transport = ETHERNET + 40;
        failed = load_bytes(skb, 12, &frame.ethertype, 10);
        frame.v6.version = 0x60 | result->dscp >> 2, frame.v6.class = result->dscp << 6 | (frame.v6.class & 63);
        frame.v6.ttl -= hops;
        __builtin_memcpy(frame.v6.source, result->source, 16);
        __builtin_memcpy(frame.v6.destination, result->destination, 16);
    } else {
        transport = ETHERNET + 20;
        failed = load_bytes(skb, 12, &frame.ethertype, 14);
        u8 class = result->dscp << 2 | (frame.v4.class & ECN);
        u32 sum = (u16)~frame.v4.checksum + flow->address_sum + (u16) ~(frame.v4.class << 8) + (class << 8) + (u16)~hops;
        frame.v4.class = class, frame.v4.ttl -= hops, frame.v4.checksum = ~fold(sum);
        frame.v4.source = result->source[0], frame.v4.destination = result->destination[0];
    }
    for (int word = 0; word < 3; word++)
        frame.macs[2 * word] = result->macs[word], frame.macs[2 * word + 1] = result->macs[word] >> 16;
    failed |= result->is_v6 ? store_bytes(skb, 0, frame.macs, ETHERNET + 40, 0) : store_bytes(skb, 0, frame.macs, ETHERNET + 20, 0);
    if (flow->flags & TRANSLATES) {
        u32 ports = result->ports, checksum = transport + (result->protocol == TCP ? 16 : 6);
        u64 zero = result->protocol == TCP ? 0 : CSUM_ZERO_IS_NONE;
        failed |= store_bytes(skb, transport, &ports, 4, 0);
        failed |= l4_csum_replace(skb, checksum, 0, flow->address_sum, zero | CSUM_PSEUDO_HEADER);
        failed |= l4_csum_replace(skb, checksum, 0, flow->port_sum, zero);
    }
    return failed;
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
    u32 slot = classify(skb, flows, skb->ifindex);
    verdict->ifindex = skb->ifindex, verdict->slot = slot;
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
    u32 slot = verdict->ifindex == skb->ifindex ? verdict->slot : classify(skb, flows, skb->ifindex);
    verdict->ifindex = 0;
    if (slot == MISS)
        return TC_NEXT;
    const struct flow *flow = flow_at(flows, slot);
    if (flow->flags & REWRITES && rewrite(skb, flow))
        return TC_DROP;
    u32 device = flow->result.device;
    if (!(device & ON_HOST))
        return to_container(skb, device);
    skb->mark = device;
    return redirect_peer(flows->transit_inner, 0);
}

/* Egress of the host's TAP. */
SECTION("classifier") int heddle_host(struct skb *skb)
{
    struct table *flows = only(&table);
    u32 slot = flows ? classify(skb, flows, skb->ifindex | ON_HOST) : MISS;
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
