/* The service flows of published ports, which match the TCP connections of all outside clients.
 * `dataplane/src/flows/published.rs` describes them. */
#pragma once
#include "nat.h"

/* The places at which a packet of a published port arrives. The entry is the host that its client connects to. */
enum leg {
    /* A request from the entry's kernel. */
    CLIENT_TO_ENTRY,
    /* A relayed request, at the backend's host. */
    ENTRY_TO_PEER,
    /* A reply from the backend's veth. */
    FROM_BACKEND,
    /* A relayed reply, at the entry. */
    PEER_TO_ENTRY,
};

/* The offset of the value of a TCP header's first option. */
enum { FIRST_OPTION_VALUE = 4 * TCP_MIN_WORDS + 2 };

INLINE int is_to_relay(const struct fields *key)
{
    return key->macs[0] == RELAY_MAC_HEAD && (u16)key->macs[1] == RELAY_MAC_TAIL >> 16;
}

INLINE int is_from_relay(const struct fields *key)
{
    return key->macs[1] >> 16 == (u16)RELAY_MAC_HEAD && key->macs[2] == RELAY_MAC_TAIL;
}

/* The control thread rewrites only rows that no flow refers to. */
INLINE const struct published_row *row_of(const struct services *services, const struct flow *flow)
{
    return &services->published[mask_index(PUBLISHED_ROWS, flow->parameters[PARAMETER_PUBLISHED_ROW])];
}

/* `head` is the first word of a client's address, as in `struct fields`. */
INLINE u64 is_excluded(const struct published_row *row, u64 head)
{
    /* A term has its highest bit set only if the difference is zero. */
    u64 matches = 0;
    for (int index = 0; index < EXCLUDED_PREFIXES; index++) {
        u64 difference = (head & row->excluded[index].mask) ^ row->excluded[index].network;
        barrier_var(difference);
        matches |= ~difference & (difference - 1);
    }
    return is_negative(matches);
}

/* Exchanges a key's source or destination address with `other`. An index that is not a literal would keep the key in
 * memory, for which the stack has no room. */
INLINE void swap_address(struct fields *key, u64 other[2], const int is_destination)
{
    u64 *source = (u64 *)key->addresses[SOURCE];
    u64 *destination = (u64 *)key->addresses[DESTINATION];
    const u64 mask = -(u64)is_destination;
    for (int word = 0; word < 2; word++) {
        u64 difference = other[word] ^ ((source[word] & ~mask) | (destination[word] & mask));
        other[word] ^= difference;
        source[word] ^= difference & ~mask;
        destination[word] ^= difference & mask;
    }
}

/* Whether the other direction of a packet's connection has its own flow. */
INLINE int has_opposite_flow(struct table *table, const struct published_row *row, const struct packet *packet,
                             const u64 client[2], const int is_reply)
{
    struct fields key = row->opposite;
    u64 address[2] = {client[0], client[1]};
    swap_address(&key, address, !is_reply);
    u32 ports = key.ports | (is_reply ? packet->ports >> 16 : packet->ports << 16);
    key.ports = 0;
    return find_hash(table, mix_hash(hash_fields(table, &key), ports)) != MISS;
}

/* Lowers the MSS of a SYN that has it as its first option. Returns zero on success. */
INLINE long clamp_mss(struct __sk_buff *skb, const struct packet *packet, u16 mss)
{
    be16 lowered = bpf_htons(mss);
    return bpf_skb_store_bytes(skb, packet->transport + FIRST_OPTION_VALUE, &lowered, sizeof lowered, 0) ||
           bpf_l4_csum_replace(skb, packet->transport + TCP_CHECKSUM_OFFSET, bpf_htons(packet->mss), lowered,
                               sizeof lowered);
}

/* The slot of a packet's PUBLISHED_LOOKUP flow, or MISS. Exchanges the client's address in the key with `client`, which
 * must be zero. `hash` gets that of the remaining key. */
INLINE u32 find_lookup(struct table *table, struct packet *packet, u64 client[2], u64 *hash, const int is_reply)
{
    struct fields *key = &packet->key;
    swap_address(key, client, is_reply);
    key->ports = 0;
    *hash = hash_fields(table, key);
    key->ports = packet->ports & (is_reply ? SOURCE_PORT : DESTINATION_PORT);
    *hash = mix_hash(*hash, key->ports);
    u32 slot = find(table, key, *hash);
    return slot != MISS && flow_at(table, slot)->admission == PUBLISHED_LOOKUP ? slot : MISS;
}

/* Passes a packet through conntrack, and returns the slot of the PUBLISHED_TRACKED flow that forwards it, or MISS. The
 * arguments are those of `find_service_flow`. */
INLINE u32 track_published(struct __sk_buff *skb, struct table *table, struct packet *packet,
                           const struct backlog *backlog, u64 unmarked, u64 now, const enum leg leg)
{
    const int is_reply = leg == FROM_BACKEND || leg == PEER_TO_ENTRY;
    if (!LOADED(HAS_NAT))
        return MISS;
    struct fields *key = &packet->key;
    u64 client[2] = {}, hash;
    u32 slot = find_lookup(table, packet, client, &hash, is_reply);
    if (slot == MISS)
        return MISS;
    const struct services *shared = single_entry(&services);
    if (!shared || must_wait(shared, backlog, now))
        return MISS;
    const struct published_row *row = row_of(shared, flow_at(table, slot));
    if (is_excluded(row, client[0]))
        return MISS;

    const struct conntrack nat = {&lines, (const void *)shared->nat_conntrack[TCP_MACHINE],
                                  conntrack_time(shared, now)};
    const struct connection *entry = (const void *)row->connection;
    be16 client_port = is_reply ? destination_port(packet->ports) : source_port(packet->ports);
    const struct tuple tuple = {
        .client = socket_of((const u32 *)client, key->is_v6, client_port),
        .server = translated_socket(entry, leg != FROM_BACKEND),
        .segment = FIELD_GET(PORTS_SEGMENT, entry->ports),
    };
    struct translation found = {};
    u64 selector = find_translation(table, shared, &nat, flow_at(table, slot), &tuple, packet->tcp_flags, &found,
                                    is_reply, leg == FROM_BACKEND);
    u32 tracked = selector ? find(table, key, mix_hash(hash, selector)) : MISS;
    const struct flow *flow = flow_at(table, tracked);
    if (tracked == MISS || flow->admission != PUBLISHED_TRACKED || packet->longest > flow->decision.mtu)
        return MISS;
    /* Outside clients do not know the overlay's MTU, so most of their SYNs are clamped. */
    u32 is_clamped = packet->mss > flow->decision.mss;
    if (is_clamped && (leg != CLIENT_TO_ENTRY || packet->mss == ANY_MSS))
        return MISS;

    row = row_of(shared, flow);
    if (depends_on_order(&nat, found.state, packet->tcp_flags) &&
        (find_hash(table, mix_hash(unmarked, packet->ports)) != MISS ||
         has_opposite_flow(table, row, packet, client, is_reply)))
        return MISS;
    struct connection connection = *(const struct connection *)row->connection;
    connection.client[0] = tuple.client.high;
    connection.client[1] = tuple.client.low;
    connection.ports |= FIELD_PREP(PORTS_CLIENT, tuple.client.port);
    if (!pass_nat(table, &nat, slot, &connection, &found, packet->tcp_flags, is_reply))
        return MISS;
    if (leg == CLIENT_TO_ENTRY && packet->mss > flow->decision.mss && clamp_mss(skb, packet, flow->decision.mss))
        return MISS;
    return tracked;
}
