/* Service flows, which match all TCP connections of one client to one service or backend. `dataplane/src/flows/services.rs` has the
 * same layout, and describes them. */
#pragma once
#include "conntrack.h"

enum { RINGS = 32, RING_SLOTS = 65537, RING_BACKENDS = 256 };

/* A bit of `user_flags`: see `pipelines/src/offload/mod.rs`. */
enum { EPHEMERAL_CLIENTS = 64, FIRST_EPHEMERAL_PORT = 32768 };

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
    struct conntrack_parameters conntrack;
    /* A bit for each port that may be a backend's. */
    u64 backend_ports[1024];
    struct ring rings[RINGS];
};

SECTION("maps") struct map services = {MAP_ARRAY, 4, sizeof(struct services), 1, MMAPABLE};

INLINE struct socket socket_of(const u32 address[4], u32 is_v6, u16 port)
{
    const u64 *words = (const u64 *)address;
    u64 low = is_v6 ? __builtin_bswap64(words[1]) : 0xffffull << 32 | __builtin_bswap32(address[0]);
    return (struct socket){is_v6 ? __builtin_bswap64(words[0]) : 0, low, __builtin_bswap16(port)};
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

/* Passes a packet through conntrack for the LOOKUP flow in `slot`. Returns the slot of its TRACKED flow, or MISS. */
INLINE u32 track(struct table *table, struct services *services, struct packet *packet, u32 slot, u64 unmarked, u64 now, const int is_reply)
{
    struct flow *lookup = flow_at(table, slot);
    const struct conntrack tracker = {&services->conntrack, (now + services->clock_offset_ns) / 1000000000};
    u32 flags = packet->tcp_flags, is_v6 = packet->key.is_v6;
    if (!is_reply && (flags & (SYN | ACK)) == (SYN | ACK))
        return MISS;
    struct tuple tuple = {.segment = lookup->segment};
    *(is_reply ? &tuple.server : &tuple.client) = socket_of(packet->key.source, is_v6, packet->ports);
    *(is_reply ? &tuple.client : &tuple.server) = socket_of(packet->key.destination, is_v6, packet->ports >> 16);
    u64 tuple_hash = hash_tuple(&tracker, &tuple, &tuple.server, is_reply), word = find_slot(&tracker, tuple_hash, is_reply);
    volatile u64 *state = 0, *stored = 0;
    u64 old = 0, selector;
    if (word) {
        if (!(state = word_at(word)) || !is_alive(old = *state, tracker.now) || !(stored = connection_at(word + after(old))))
            return MISS;
        const int field = is_reply ? 2 : 4;
        selector = selector_of(table, &(struct socket){stored[field], stored[field + 1], (u16)(stored[6] >> (is_reply ? 32 : 16))});
    } else if (!is_reply && (flags & (SYN | RST | FIN)) == SYN) {
        selector = choose_backend(services, lookup->backends, &tuple);
    } else {
        return MISS;
    }
    u32 tracked = find(table, &packet->key, mix(mix(unmarked, packet->key.ports), selector));
    const struct flow *flow = flow_at(table, tracked);
    if (tracked == MISS || flow->admission != TRACKED || !fits(flow, packet))
        return MISS;
    /* The connection's own flows, in the other direction or for another DSCP, may have events that conntrack has to see first. Only the
     * data and FINs of an established connection have the same effect in any order. */
    u32 ports = flow->result.ports | (packet->ports & (is_reply ? ~SOURCE_PORT : SOURCE_PORT));
    if ((flags & (SYN | RST) || !is_established(&tracker, old)) &&
        (find_hash(table, mix(unmarked, packet->ports)) != MISS || has_reverse_flow(table, &packet->key, &flow->result, ports)))
        return MISS;
    const struct socket translated = is_reply ? socket_of(flow->result.source, is_v6, ports) : socket_of(flow->result.destination, is_v6, ports >> 16);
    const struct socket *service = is_reply ? &translated : &tuple.server, *backend = is_reply ? &tuple.server : &translated;
    const u64 connection[LINE_WORDS] = {
        tuple.client.high, tuple.client.low, service->high, service->low, backend->high, backend->low,
        tuple.client.port << 48 | service->port << 32 | backend->port << 16 | tuple.segment, flow->last_word,
    };
    if (stored) {
        u64 difference = 0;
        for (int field = 0; field < LINE_WORDS; field++)
            difference |= stored[field] ^ connection[field];
        u64 current = state[after(difference)], next = state_after(&tracker, current, is_reply, flags, flow->last_word);
        if (difference || current >> 40 != old >> 40 || !is_alive(current, tracker.now))
            return MISS;
        if (next != current && __sync_val_compare_and_swap(state, current, next) != current)
            return MISS;
    } else if (!is_reply) {
        if (!(state = insert_connection(&tracker, tuple_hash, hash_tuple(&tracker, &tuple, backend, 1), connection)))
            return MISS;
        /* A change retires the flow, and then scans conntrack. Either that scan sees the entry, or this sees the flow retired. */
        if ((*(volatile u64 *)&table->tags[mask_index(SLOTS, slot)] & STATE_MASK) != LIVE) {
            old = *state;
            __sync_val_compare_and_swap(state, old, old & 0xffull << 40);
            return MISS;
        }
        __sync_fetch_and_add(&lookup->bytes, 1);
    }
    if (!lookup->packets)
        lookup->packets = 1;
    return tracked;
}

/* Whether a packet may belong to a connection in the opposite direction, to a backend at what the flow takes for the client's port. */
INLINE int may_be_reversed(const struct services *shared, const struct flow *flow, const struct packet *packet, u32 is_reply)
{
    u64 client_port = __builtin_bswap16(is_reply ? packet->ports >> 16 : packet->ports);
    /* Branches would multiply the paths that the verifier follows through `track`. */
    u64 is_backend = shared->backend_ports[mask_index(1024, client_port / 64)] >> client_port % 64;
    u64 is_exempt = flow->user_flags / EPHEMERAL_CLIENTS & client_port / FIRST_EPHEMERAL_PORT;
    u64 opens_reverse = is_reply & packet->tcp_flags / SYN & ~packet->tcp_flags / ACK;
    return is_backend & (~is_exempt | opens_reverse) & 1;
}

/* The service flow of a TCP packet that has no other flow, or MISS. `unmarked` is its hash without ports and DSCP, and
 * `backlog` is null if there is no worker. Overwrites the packet's key. */
INLINE u32 find_service_flow(struct table *table, struct packet *packet, const struct backlog *backlog, u64 unmarked, u64 now)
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
    const struct flow *flow = flow_at(table, slot);
    if (flow->admission != LOOKUP)
        return flow->admission == STATELESS && fits(flow, packet) ? slot : MISS;
    return is_reply ? track(table, shared, packet, slot, unmarked, now, 1) : track(table, shared, packet, slot, unmarked, now, 0);
}
