/* The service flows of a balancer on a LAN, which match the TCP connections and UDP flows of any client to one port of
 * a VIP. They have the form of a published port's flows. `pipelines/src/offload/balancer.rs` describes the differences.
 *
 * A flow applies only the DNAT. The SNAT differs for each connection, and is passed on as a patch. */
#pragma once
#include "services.h"

/* A packet's SNAT entry. Without a state word, it has none. */
struct masquerade {
    u64 state;
    u32 word;
    /* The port at the SNAT address, in host order. */
    u32 port;
};

INLINE struct conntrack conntrack_of(const struct services *shared, const struct published_row *row, u64 now)
{
    const void *parameters = shared->nat_conntrack[mask_index(STATE_MACHINES, row->state_machine)];
    return (struct conntrack){&lines, parameters, conntrack_time(shared, now)};
}

/* The inverse of `socket_of`, for the address. */
INLINE void write_address(u64 address[2], u64 high, u64 low, u32 is_v6)
{
    const u64 v6 = -(u64)(is_v6 & 1);
    address[0] = (__builtin_bswap64(high) & v6) | (bpf_htonl(low) & ~v6);
    address[1] = __builtin_bswap64(low) & v6;
}

/* The amount that the replacement of a word adds to a ones' complement sum. */
INLINE u32 sum_delta(u32 old, u32 new)
{
    return (u16)~old + (~old >> 16) + (u16) new + (new >> 16);
}

/* Makes a patch replace the source or the destination of a packet. */
INLINE void write_patch(struct patch *patch, const u64 old[2], be16 old_port, const u64 new[2], be16 new_port,
                        const int is_destination)
{
    u32 delta = 0;
    for (int word = 0; word < 4; word++) {
        u32 before = old[word / 2] >> word % 2 * 32, after = new[word / 2] >> word % 2 * 32;
        patch->addresses[is_destination][word] = before ^ after;
        delta += sum_delta(before, after);
    }
    patch->address_csum_delta = delta;
    patch->ports = (u32)new_port << is_destination * 16;
    patch->port_csum_delta = sum_delta(old_port, new_port);
}

/* Turns a connection's DNAT entry into its SNAT entry, in which the backend has the client's place. */
INLINE void to_snat_entry(struct connection *entry, const struct published_row *row, u64 port)
{
    for (int word = 0; word < 2; word++) {
        u64 client = entry->client[word];
        entry->client[word] = entry->backend[word];
        entry->backend[word] = client;
        entry->service[word] = row->snat_address[word];
    }
    u64 ports = entry->ports;
    entry->ports = (ports & PORTS_SEGMENT) | FIELD_PREP(PORTS_CLIENT, FIELD_GET(PORTS_BACKEND, ports)) |
                   FIELD_PREP(PORTS_SERVICE, port) | FIELD_PREP(PORTS_BACKEND, FIELD_GET(PORTS_CLIENT, ports));
    entry->attributes &= ~ATTRIBUTE_MAC;
}

/* The hash by which a backend's reply finds its SNAT entry. */
INLINE u64 hash_inbound(const struct conntrack *nat, const struct socket *backend, u64 port)
{
    const struct tuple tuple = {.client = *backend, .server = {.port = port}};
    return hash_tuple(nat, &tuple, 0) | HASH_SNAT;
}

/* The hash by which a client's request finds its SNAT entry. */
INLINE u64 hash_outbound(const struct conntrack *nat, const struct socket *client, const struct published_row *row)
{
    const struct connection *typical = (const void *)row->connection;
    const struct tuple tuple = {translated_socket(typical, 0), *client, FIELD_GET(PORTS_SEGMENT, typical->ports)};
    return hash_tuple(nat, &tuple, 1) | HASH_SNAT;
}

/* Finds the PUBLISHED_TRACKED flow of a client whose address is in `client`. An excluded client needs a flow that has
 * its address. */
INLINE u32 find_client_flow(struct table *table, const struct published_row *row, struct fields *key,
                            const u64 client[2], u64 selector, u64 *is_own, const int is_reply)
{
    *is_own = is_excluded(row, client[0]);
    u64 address[2] = {client[0] & -*is_own, client[1] & -*is_own};
    swap_address(key, address, is_reply);
    u32 ports = key->ports;
    key->ports = 0;
    u64 hash = mix_hash(hash_fields(table, key), ports);
    key->ports = ports;
    u32 slot = find(table, key, mix_hash(hash, selector));
    return slot != MISS && flow_at(table, slot)->admission == PUBLISHED_TRACKED ? slot : MISS;
}

/* Whether a packet's connection has flows of its own. `client` and `port` are those that the packet leaves with.
 * Overwrites the packet's key. */
INLINE int has_flows_on_lan(struct table *table, const struct flow *flow, struct packet *packet, u64 unmarked,
                            const u64 client[2], be16 port, const int is_reply)
{
    struct fields *key = &packet->key;
    u32 ports = flow->decision.result.ports | (u32)port << is_reply * 16;
    ports = ports >> 16 | ports << 16;
    u64 address[2] = {client[0], client[1]};
    reverse(key, &flow->decision.result);
    swap_address(key, address, !is_reply);
    u32 slots = find_hash(table, mix_hash(unmarked, packet->ports)) &
                find_hash(table, mix_hash(hash_fields(table, key), ports));
    if (is_reply)
        return slots != MISS;
    /* A backend behind another port can reply to the client's MAC address. */
    const u32 *macs = flow->decision.matched.macs;
    key->macs[0] = macs[1] >> 16 | macs[2] << 16;
    key->macs[1] = (key->macs[1] & ~0xffffu) | macs[2] >> 16;
    return (slots & find_hash(table, mix_hash(hash_fields(table, key), ports))) != MISS;
}

/* The DNAT entry of a client in the row of its flow. */
INLINE struct connection entry_of(const struct published_row *row, const struct socket *client, u64 attributes)
{
    struct connection entry = *(const struct connection *)row->connection;
    entry.client[0] = client->high;
    entry.client[1] = client->low;
    entry.ports |= FIELD_PREP(PORTS_CLIENT, client->port);
    entry.attributes |= attributes;
    return entry;
}

/* A frame's source MAC address, as in ATTRIBUTE_MAC. */
INLINE u64 source_mac(const struct fields *key)
{
    return __builtin_bswap64(key->macs[1] >> 16 | (u64)key->macs[2] << 16) >> 16;
}

/* Updates or adds the SNAT entry of a request. A new one gets a worker's first choice of port, or none. */
INLINE int pass_snat(const struct conntrack *nat, struct flow *lookup, const struct published_row *row,
                     const struct connection *entry, const struct masquerade *snat, u32 tcp_flags)
{
    if (snat->word)
        return update_connection(nat, snat->word, snat->state, entry, 0, tcp_flags) != 0;
    const struct socket backend = {entry->client[0], entry->client[1], FIELD_GET(PORTS_CLIENT, entry->ports)};
    const struct socket client = translated_socket(entry, 0);
    if (!insert_connection(nat, hash_inbound(nat, &backend, snat->port), hash_outbound(nat, &client, row), entry))
        return 0;
    __sync_fetch_and_add(&lookup->events, FIELD_PREP(EVENT_COUNT, 1));
    return 1;
}

/* Passes a request through conntrack for the lookup flow in `slot`. Returns the slot of the flow that forwards it, or
 * MISS. `client` has the address that the packet's key lacks. */
INLINE u32 track_request(struct table *table, const struct services *shared, struct packet *packet, u32 slot,
                         u64 client[2], u64 unmarked, u64 now, struct patch *patch)
{
    struct fields *key = &packet->key;
    const struct published_row *row = row_of(shared, flow_at(table, slot));
    const struct conntrack nat = conntrack_of(shared, row, now);
    const struct connection *typical = (const void *)row->connection;
    const struct tuple tuple = {
        .client = socket_of((const u32 *)client, key->is_v6, source_port(packet->ports)),
        .server = translated_socket(typical, 1),
        .segment = FIELD_GET(PORTS_SEGMENT, typical->ports),
    };
    /* Any datagram opens a flow, for as long as a SYN would. */
    u32 opening = packet->tcp_flags | (is_negative(now - table->lease_ns) & key->protocol / IPPROTO_UDP) * TCPHDR_SYN;
    struct translation found = {};
    u64 is_own, selector = find_translation(table, shared, &nat, flow_at(table, slot), &tuple, opening, &found, 0, 0);
    u32 tracked = selector ? find_client_flow(table, row, key, client, selector, &is_own, 0) : MISS;
    struct flow *flow = flow_at(table, tracked);
    if (tracked == MISS || !fits(&flow->decision, packet) || (found.word && !transition(&nat, found.state, 0, opening)))
        return MISS;

    row = row_of(shared, flow);
    struct masquerade snat = {.port = tuple.client.port & row->snat_port_mask};

    /* A worker keeps masquerading a connection in the backend's subnet once it has begun to. */
    if (row->snat_port_mask | is_own)
        snat.word = find_slot(&nat, hash_outbound(&nat, &tuple.client, row), 1);
    if (snat.word)
        snat.state = live_state(&nat, snat.word);
    volatile struct connection *stored = connection_at(&nat, snat.word + after(snat.state));
    if (!stored)
        return MISS;
    if (snat.state)
        snat.port = FIELD_GET(PORTS_SERVICE, stored->ports);
    else
        snat.word = 0;
    if (row->snat_port_mask ? !is_in_range(snat.port, MIN_UNPRIV_PORT, FIRST_SHARED_PORT) : snat.word != 0)
        return MISS;
    be16 port = source_port(packet->ports);
    if (row->snat_port_mask) {
        u64 address[2];
        write_address(address, row->snat_address[0], row->snat_address[1], key->is_v6);
        write_patch(patch, client, port, address, bpf_htons(snat.port), 0);
        client[0] = address[0];
        client[1] = address[1];
        port = bpf_htons(snat.port);
    }
    if (depends_on_order(&nat, found.state, packet->tcp_flags) &&
        has_flows_on_lan(table, flow, packet, unmarked, client, port, 0))
        return MISS;

    struct connection entry = entry_of(row, &tuple.client, source_mac(&flow->decision.matched));
    if (!pass_nat(table, &nat, slot, &entry, &found, packet->tcp_flags, 0))
        return MISS;
    if (!found.word || ((packet->tcp_flags & CONTROL_FLAGS) == TCPHDR_SYN && is_closed(&nat, found.state)))
        __sync_fetch_and_add(&flow->events, FIELD_PREP(EVENT_COUNT, 1));
    if (!row->snat_port_mask)
        return tracked;
    to_snat_entry(&entry, row, snat.port);
    barrier_data(&entry);
    return pass_snat(&nat, flow_at(table, slot), row, &entry, &snat, packet->tcp_flags) ? tracked | HAS_PATCH : MISS;
}

/* Like `track_request`, for a backend's reply. `client` has its destination, which may be the SNAT address. */
INLINE u32 track_reply(struct table *table, const struct services *shared, struct packet *packet, u32 slot,
                       u64 client[2], u64 unmarked, u64 now, struct patch *patch)
{
    struct fields *key = &packet->key;
    const struct published_row *row = row_of(shared, flow_at(table, slot));
    struct conntrack nat = conntrack_of(shared, row, now);
    const struct connection *typical = (const void *)row->connection;
    be16 port = destination_port(packet->ports);
    struct tuple tuple = {
        .client = socket_of((const u32 *)client, key->is_v6, port),
        .server = translated_socket(typical, 0),
        .segment = FIELD_GET(PORTS_SEGMENT, typical->ports),
    };
    struct masquerade snat = {.port = tuple.client.port};
    if (!((tuple.client.high ^ row->snat_address[0]) | (tuple.client.low ^ row->snat_address[1]))) {
        snat.word = find_slot(&nat, hash_inbound(&nat, &tuple.server, snat.port), 0);
        snat.state = live_state(&nat, snat.word);
        volatile struct connection *stored = connection_at(&nat, snat.word + after(snat.state));
        if (!snat.word || !snat.state || !stored)
            return MISS;
        tuple.client = translated_socket(stored, 0);
        u64 address[2];
        write_address(address, tuple.client.high, tuple.client.low, key->is_v6);
        write_patch(patch, client, port, address, bpf_htons(tuple.client.port), 1);
        client[0] = address[0];
        client[1] = address[1];
        port = bpf_htons(tuple.client.port);
    }
    struct translation found = {};
    u64 selector = find_translation(table, shared, &nat, flow_at(table, slot), &tuple, packet->tcp_flags, &found, 1, 1);
    volatile struct connection *stored = connection_at(&nat, found.word);
    if (!selector || !stored)
        return MISS;
    /* The entry's MAC address, which is the client's next hop, selects the flow too. */
    u64 is_own, attributes = stored->attributes;
    u32 tracked = find_client_flow(table, row, key, client, selector ^ attributes, &is_own, 1);
    const struct flow *flow = flow_at(table, tracked);
    if (tracked == MISS || !fits(&flow->decision, packet))
        return MISS;

    row = row_of(shared, flow);
    nat = conntrack_of(shared, row, now);
    if (depends_on_order(&nat, found.state, packet->tcp_flags) &&
        has_flows_on_lan(table, flow, packet, unmarked, client, port, 1))
        return MISS;
    struct connection entry = entry_of(row, &tuple.client, attributes);
    if (snat.word) {
        to_snat_entry(&entry, row, snat.port);
        barrier_data(&entry);
        if (!update_connection(&nat, snat.word, snat.state, &entry, 1, packet->tcp_flags))
            return MISS;
        entry = entry_of(row, &tuple.client, attributes);
        tracked |= HAS_PATCH;
    }
    return pass_nat(table, &nat, slot, &entry, &found, packet->tcp_flags, 1) ? tracked : MISS;
}

/* The service flow of a packet from a LAN that has no other flow, or MISS. The arguments are those of
 * `find_service_flow`. A result with HAS_PATCH needs this CPU's patch too, which gets the packet's `id`. */
INLINE u32 find_balancer_flow(struct table *table, struct packet *packet, u32 id, const struct backlog *backlog,
                              u64 unmarked, u64 now)
{
    const struct services *shared = single_entry(&services);
    struct patch *patch = single_entry(&patches);
    u64 client[2] = {}, hash;
    if (!shared || !patch)
        return MISS;
    u32 slot = find_lookup(table, packet, client, &hash, 0);
    u32 is_reply = slot == MISS;
    if (is_reply) {
        swap_address(&packet->key, client, 0);
        slot = find_lookup(table, packet, client, &hash, 1);
    }
    if (slot == MISS || lacks_daemon(table, flow_at(table, slot), now) || must_wait(shared, backlog, now))
        return MISS;
    *patch = (struct patch){.packet = id};
    return is_reply ? track_reply(table, shared, packet, slot, client, unmarked, now, patch)
                    : track_request(table, shared, packet, slot, client, unmarked, now, patch);
}
