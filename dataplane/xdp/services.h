/* Service flows, which match all TCP connections of one client to one server's port. `dataplane/src/flows/services.rs` has the
 * same layout, and describes them. */
#pragma once
#include "acl.h"

/* The loader replaces these with whether the programs have the conntrack table of NAT, and that of ACLs. */
enum { HAS_NAT = 0x74626c00, HAS_ACLS };

enum { RINGS = 32, RING_SLOTS = 65537, RING_BACKENDS = 256 };

/* Bits of `user_flags`: see `pipelines/src/offload/mod.rs`. */
enum { EPHEMERAL_CLIENTS = 64, ONLY_ACLS = 128 };

enum { FIRST_EPHEMERAL_PORT = 32768 };

/* A Maglev table. */
struct ring {
    u64 selectors[RING_BACKENDS];
    u8 owners[RING_SLOTS + 7];
};

struct services {
    /* The workers' time, less CLOCK_MONOTONIC. */
    u64 clock_offset_ns;
    /* From this time on, the daemon counts as down. */
    u64 backlog_expiry_ns;
    struct conntrack_parameters nat_conntrack, acl_conntrack;
    /* A bit for each port that may be a backend's. */
    u64 backend_ports[1024];
    struct ring rings[RINGS];
};

SECTION("maps") struct map services = {MAP_ARRAY, 4, sizeof(struct services), 1, MMAPABLE};

/* The loader substitutes the workers' NAT table. */
SECTION("maps") struct map lines = {MAP_ARRAY, 4, 8 * LINE_WORDS, 1, MMAPABLE};

INLINE struct socket socket_of(const u32 address[4], u32 is_v6, u16 port)
{
    const u64 *words = (const u64 *)address;
    u64 low = is_v6 ? __builtin_bswap64(words[1]) : 0xffffull << 32 | __builtin_bswap32(address[0]);
    return (struct socket){is_v6 ? __builtin_bswap64(words[0]) : 0, low, __builtin_bswap16(port)};
}

INLINE struct socket source_of(const union fields *fields)
{
    return socket_of(fields->source, fields->is_v6, fields->ports);
}

INLINE struct socket destination_of(const union fields *fields)
{
    return socket_of(fields->destination, fields->is_v6, fields->ports >> 16);
}

INLINE u64 selector_of(const struct table *table, const struct socket *socket)
{
    return mix(mix(mix(table->seed, socket->high), socket->low), socket->port) | 1ull << 63;
}

/* `maglev::mix`. */
INLINE u64 splitmix(u64 word)
{
    word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
    word = (word ^ word >> 27) * 0x94d049bb133111eb;
    return word ^ word >> 31;
}

INLINE u64 stable_hash(const struct socket *socket)
{
    return splitmix(splitmix(socket->high) ^ (socket->low + (socket->port << 48)));
}

/* The selector of a new connection's backend, as `Service::choices` has it first. */
INLINE u64 choose_backend(const struct services *services, u64 backends, const struct tuple *tuple)
{
    if (backends >= RINGS)
        return backends;
    const struct ring *ring = &services->rings[mask_index(RINGS, backends)];
    u64 slot = ((stable_hash(&tuple->client) ^ stable_hash(&tuple->server)) >> 32) * RING_SLOTS >> 32;
    asm volatile("" : "+r"(slot));
    return slot < RING_SLOTS ? ring->selectors[ring->owners[slot]] : 0;
}

/* Whether the other direction of a packet's connection has its own flow. Overwrites `key`. */
INLINE int has_reverse_flow(struct table *table, union fields *key, const union fields *result, u32 ports)
{
    *key = *result;
    key->ports = 0, key->dscp = 0;
    for (int word = 0; word < 3; word++)
        key->macs[word] = result->macs[(word + 1) % 3] >> 16 | result->macs[(word + 2) % 3] << 16;
    __builtin_memcpy(key->source, result->destination, 16);
    __builtin_memcpy(key->destination, result->source, 16);
    return find_hash(table, mix(hash_pair(table, key), ports >> 16 | ports << 16)) != MISS;
}

/* A packet's ports after a service flow. */
INLINE u32 result_ports(const struct flow *flow, const struct packet *packet, u32 is_reply)
{
    return flow->result.ports | (packet->ports & (is_reply ? ~SOURCE_PORT : SOURCE_PORT));
}

/* `segment.has_own_flows`. Overwrites the packet's key. */
INLINE int has_own_flows(struct table *table, const struct flow *flow, struct packet *packet, u64 unmarked, u32 is_reply)
{
    return find_hash(table, mix(unmarked, packet->ports)) != MISS ||
           has_reverse_flow(table, &packet->key, &flow->result, result_ports(flow, packet, is_reply));
}

/* A packet's NAT entry. Without a state word, it is still to be added. */
struct translation {
    u64 hash, word, state;
};

/* Looks up a packet's NAT entry for a LOOKUP flow, and changes nothing. Returns the slot of its TRACKED flow, or MISS. */
INLINE u32 find_translation(struct table *table, const struct services *services, const struct conntrack *nat, const struct flow *lookup,
                            const struct packet *packet, u64 unmarked, struct translation *found, const int is_reply)
{
    u32 flags = packet->tcp_flags, is_v6 = packet->key.is_v6;
    if (!is_reply && (flags & (SYN | ACK)) == (SYN | ACK))
        return MISS;
    struct tuple tuple = {.segment = lookup->segment};
    *(is_reply ? &tuple.server : &tuple.client) = socket_of(packet->key.source, is_v6, packet->ports);
    *(is_reply ? &tuple.client : &tuple.server) = socket_of(packet->key.destination, is_v6, packet->ports >> 16);
    found->hash = hash_tuple(nat, &tuple, &tuple.server, is_reply);
    found->word = find_slot(nat, found->hash, is_reply);
    u64 selector;
    if (found->word) {
        found->state = live_state(nat, found->word);
        volatile u64 *stored = connection_at(nat, found->word + after(found->state));
        if (!found->state || !stored)
            return MISS;
        const int field = is_reply ? 2 : 4;
        selector = selector_of(table, &(struct socket){stored[field], stored[field + 1], (u16)(stored[6] >> (is_reply ? 32 : 16))});
    } else if (!is_reply && (flags & (SYN | RST | FIN)) == SYN) {
        selector = choose_backend(services, lookup->backends, &tuple);
    } else {
        return MISS;
    }
    u32 tracked = find(table, &packet->key, mix(mix(unmarked, packet->key.ports), selector));
    return tracked != MISS && flow_at(table, tracked)->admission == TRACKED ? tracked : MISS;
}

/* Updates or adds the NAT entry of a packet, whose LOOKUP flow is in `slot`. Returns whether that has succeeded. */
INLINE int pass_nat(struct table *table, const struct conntrack *nat, u32 slot, const struct flow *flow, const struct translation *found,
                    const struct segment *segment, const int is_reply)
{
    struct flow *lookup = flow_at(table, slot);
    const union fields *match = &flow->match, *result = &flow->result;
    const struct socket client = socket_of(is_reply ? match->destination : match->source, match->is_v6, 0);
    const struct socket service = is_reply ? source_of(result) : destination_of(match);
    const struct socket backend = is_reply ? source_of(match) : destination_of(result);
    const u64 connection[LINE_WORDS] = {
        client.high, client.low, service.high, service.low, backend.high, backend.low,
        (u64)segment->client_port << 48 | service.port << 32 | backend.port << 16 | lookup->segment, flow->last_word,
    };
    if (!lookup->packets)
        lookup->packets = 1;
    if (is_reply || found->word)
        return update_connection(nat, found->word, found->state, connection, is_reply, segment->tcp_flags) != 0;
    const struct tuple tuple = {{client.high, client.low, segment->client_port}, backend, lookup->segment};
    u64 word = insert_connection(nat, found->hash, hash_tuple(nat, &tuple, &backend, 1), connection);
    volatile u64 *state = word ? word_at(nat, word) : 0;
    if (!state)
        return 0;
    /* A change retires the flow, and then scans conntrack. Either that scan sees the entry, or this sees the flow retired. */
    if ((*(volatile u64 *)&table->tags[mask_index(SLOTS, slot)] & STATE_MASK) != LIVE) {
        u64 old = *state;
        __sync_val_compare_and_swap(state, old, old & 0xffull << 40);
        return 0;
    }
    __sync_fetch_and_add(&lookup->bytes, 1);
    return 1;
}

/* Whether ACLs may pass a packet without a worker. A SYN must be part of an ordinary handshake, and needs a daemon, which logs the
 * connection and revokes the permissions of a reused address. */
INLINE int suits_acls(const struct services *services, const struct segment *segment, u64 now)
{
    u32 handshake = segment->is_reply ? SYN | ACK : SYN;
    return !(segment->tcp_flags & SYN) || ((segment->tcp_flags & (SYN | ACK | RST | FIN)) == handshake && now < services->backlog_expiry_ns);
}

/* Passes a packet through conntrack for the flow in `slot`, in the pipeline's order: the sender's ACL, NAT, and the receiver's ACL.
 * Returns the slot of the flow that forwards it, or MISS. */
INLINE u32 track(struct table *table, const struct services *services, struct packet *packet, u32 bytes, u32 slot, u64 unmarked, u64 now,
                 const int has_nat, const int is_reply)
{
    u32 seconds = (now + services->clock_offset_ns) / SECOND;
    const struct conntrack nat = {&lines, &services->nat_conntrack, seconds}, acl = {&acl_lines, &services->acl_conntrack, seconds};
    struct translation found = {};
    u32 forwarding = has_nat ? find_translation(table, services, &nat, flow_at(table, slot), packet, unmarked, &found, is_reply) : slot;
    const struct flow *flow = flow_at(table, forwarding);
    if (forwarding == MISS || !fits(flow, packet))
        return MISS;
    struct segment segment = {__builtin_bswap16(is_reply ? packet->ports >> 16 : packet->ports), packet->tcp_flags, is_reply, 0};
    u32 first_acl = flow->acl, sender = NO_SLOT;
    int is_nat_ordered = has_nat && depends_on_order(&nat, found.state, segment.tcp_flags);
    if (first_acl || is_nat_ordered)
        segment.has_own_flows = has_own_flows(table, flow, packet, unmarked, is_reply);
    if (segment.has_own_flows && is_nat_ordered)
        return MISS;
    if (first_acl)
        sender = LOADED(HAS_ACLS) && suits_acls(services, &segment, now) ? pass_acl(&acl, first_acl + SENDER, &segment) : MISS;
    if (sender == MISS || (has_nat && !pass_nat(table, &nat, slot, flow, &found, &segment, is_reply)))
        return MISS;
    if (!LOADED(HAS_ACLS) || !first_acl)
        return forwarding;
    u32 receiver = pass_acl(&acl, first_acl + RECEIVER, &segment);
    if (receiver == MISS)
        return MISS;
    add_bytes(sender, SENDER, bytes);
    add_bytes(receiver, RECEIVER, bytes);
    return forwarding;
}

/* Whether a packet may belong to a connection in the opposite direction, to a backend at what the flow takes for the client's port. */
INLINE int may_be_reversed(const struct services *shared, const struct flow *flow, const struct packet *packet, u32 is_reply)
{
    u64 client_port = __builtin_bswap16(is_reply ? packet->ports >> 16 : packet->ports);
    /* Branches would multiply the paths that the verifier follows through `track`. */
    u64 is_backend = shared->backend_ports[mask_index(1024, client_port / 64)] >> client_port % 64;
    u64 is_exempt = flow->user_flags / EPHEMERAL_CLIENTS & client_port / FIRST_EPHEMERAL_PORT;
    u64 opens_reverse = is_reply & packet->tcp_flags / SYN & ~packet->tcp_flags / ACK;
    return is_backend & (~is_exempt | opens_reverse) & ~flow->user_flags / ONLY_ACLS & 1;
}

/* The service flow of a TCP packet that has no other flow, or MISS. `unmarked` is its hash without ports and DSCP, and
 * `backlog` is null if there is no worker. Overwrites the packet's key. */
INLINE u32 find_service_flow(struct table *table, struct packet *packet, u32 bytes, const struct backlog *backlog, u64 unmarked, u64 now,
                             const int is_from_host)
{
    u32 is_reply = 0, slot = MISS;
#pragma nounroll
    for (u32 wildcard = SOURCE_PORT; wildcard && slot == MISS; wildcard <<= 16) {
        is_reply = wildcard != SOURCE_PORT;
        packet->key.ports = packet->ports & ~wildcard;
        slot = find(table, &packet->key, mix(unmarked, packet->key.ports));
    }
    struct services *shared = slot == MISS ? 0 : single_entry(&services);
    if (!shared || may_be_reversed(shared, flow_at(table, slot), packet, is_reply))
        return MISS;
    /* Without a daemon, nothing would end the wait. */
    if (backlog && now < shared->backlog_expiry_ns && is_waiting(backlog))
        return MISS;
    u64 kind = flow_at(table, slot)->admission;
    if (kind == STATELESS)
        return is_reply ? track(table, shared, packet, bytes, slot, unmarked, now, 0, 1) : track(table, shared, packet, bytes, slot, unmarked, now, 0, 0);
    if (kind == LOOKUP && !is_from_host && LOADED(HAS_NAT))
        return is_reply ? track(table, shared, packet, bytes, slot, unmarked, now, 1, 1) : track(table, shared, packet, bytes, slot, unmarked, now, 1, 0);
    return MISS;
}
