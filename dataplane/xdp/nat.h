/* Finds, updates and adds the NAT entries of service flows. */
#pragma once
#include "acl.h"
#include "generated/loader.h"
#include "generated/maglev.h"
#include "generated/service_table.h"

SEC("maps") struct bpf_map_def services = {BPF_MAP_TYPE_ARRAY, sizeof(u32), sizeof(struct services), 1, BPF_F_MMAPABLE};

/* The loader substitutes the workers' NAT table. */
SEC("maps") struct bpf_map_def lines = {BPF_MAP_TYPE_ARRAY, sizeof(u32), LINE_BYTES, 1, BPF_F_MMAPABLE};

_Static_assert(sizeof_field(struct services, nat_conntrack[0]) == sizeof(struct conntrack_parameters),
               "the parameters fit");
_Static_assert(sizeof_field(struct maglev_table, slot_backends) >= MAGLEV_SLOTS, "every slot has a backend");

/* Converts an address and a port of `struct fields` to conntrack's form. */
INLINE struct socket socket_of(const u32 address[4], u32 is_v6, be16 port)
{
    const u64 *words = (const u64 *)address;
    u64 low = is_v6 ? __builtin_bswap64(words[1]) : 0xffffull << 32 | bpf_ntohl(address[0]);
    return (struct socket){is_v6 ? __builtin_bswap64(words[0]) : 0, low, bpf_ntohs(port)};
}

INLINE struct socket source_of(const struct fields *fields)
{
    return socket_of(fields->addresses[SOURCE], fields->is_v6, source_port(fields->ports));
}

INLINE struct socket destination_of(const struct fields *fields)
{
    return socket_of(fields->addresses[DESTINATION], fields->is_v6, destination_port(fields->ports));
}

INLINE u16 client_port_of(const struct packet *packet, u32 is_reply)
{
    return bpf_ntohs(is_reply ? destination_port(packet->ports) : source_port(packet->ports));
}

/* As `Table::socket_hash`. It selects a SERVICE_TRACKED flow. */
INLINE u64 socket_hash(const struct table *table, const struct socket *socket)
{
    return mix_hash(mix_hash(mix_hash(table->seed, socket->high), socket->low), socket->port) | SOCKET_HASH_FLAG;
}

/* As `maglev::mix`. */
INLINE u64 splitmix(u64 word)
{
    word = (word ^ word >> 30) * SPLITMIX_FIRST;
    word = (word ^ word >> 27) * SPLITMIX_SECOND;
    return word ^ word >> 31;
}

/* As `Socket::stable_hash`. */
INLINE u64 stable_hash(const struct socket *socket)
{
    return splitmix(splitmix(socket->high) ^ (socket->low + (socket->port << 48)));
}

/* The hash of a new connection's backend, as `Service::backend_order` has it first. The control thread rewrites only
 * Maglev tables that no flow refers to. */
INLINE u64 choose_backend(const struct services *services, u64 backends, const struct tuple *tuple)
{
    if (backends >= MAGLEV_TABLES)
        return backends;
    const struct maglev_table *maglev = &services->maglev_tables[mask_index(MAGLEV_TABLES, backends)];
    u64 slot = choice(stable_hash(&tuple->client) ^ stable_hash(&tuple->server), 0, MAGLEV_SLOTS);
    barrier_var(slot);
    return slot < MAGLEV_SLOTS ? maglev->backend_hashes[maglev->slot_backends[slot]] : 0;
}

/* A packet's NAT entry. Without a state word, it is still to be added. */
struct translation {
    u64 hash, word, state;
};

/* The end of a stored connection that a packet does not name: the service for a reply, and otherwise the backend. */
INLINE struct socket translated_socket(const volatile struct connection *stored, const int is_reply)
{
    if (is_reply)
        return (struct socket){stored->service[0], stored->service[1], FIELD_GET(PORTS_SERVICE, stored->ports)};
    return (struct socket){stored->backend[0], stored->backend[1], FIELD_GET(PORTS_BACKEND, stored->ports)};
}

/* The workers' time in seconds. */
INLINE u32 conntrack_time(const struct services *services, u64 now)
{
    return (now + services->clock_offset_ns) / NSEC_PER_SEC;
}

/* Whether a packet has to follow earlier ones that wait for a worker. `backlog` is null if there is no worker. Without
 * a daemon, nothing would end the wait. */
INLINE int must_wait(const struct services *services, const struct backlog *backlog, u64 now)
{
    return backlog && now < services->backlog_expiry_ns && is_waiting(backlog);
}

/* Looks up a packet's NAT entry for a lookup flow, and changes nothing. Returns the hash that selects the flow which
 * forwards the packet, or zero. `is_from_backend` tells whether the tuple's server is the backend.
 *
 * The entry can be replaced while it is read, and then selects a wrong flow or none. `pass_nat` detects that, since it
 * compares the whole entry with that flow's. */
INLINE u64 find_translation(const struct table *table, const struct services *services, const struct conntrack *nat,
                            const struct flow *lookup, const struct tuple *tuple, u32 flags, struct translation *found,
                            const int is_reply, const int is_from_backend)
{
    if (!is_reply && (flags & SYN_ACK) == SYN_ACK)
        return 0;
    found->hash = hash_tuple(nat, tuple, is_from_backend);
    found->word = find_slot(nat, found->hash, is_from_backend);
    int is_syn = !is_reply && (flags & (TCPHDR_SYN | TCPHDR_RST | TCPHDR_FIN)) == TCPHDR_SYN;
    u64 backends = lookup->parameters[PARAMETER_BACKENDS];
    if (!found->word)
        return is_syn ? choose_backend(services, backends, tuple) : 0;
    found->state = live_state(nat, found->word);
    volatile struct connection *stored = connection_at(nat, found->word + after(found->state));
    if (!found->state || !stored)
        return 0;
    const struct socket translated = translated_socket(stored, is_from_backend);
    /* No flow remaps a port. `pass_nat` would notice that only after the sender's ACL has tracked the packet. */
    u64 is_unmapped = is_negative(FIELD_GET(ATTRIBUTE_REMAPPED, stored->attributes) - 1);
    u64 selector = socket_hash(table, &translated) & -is_unmapped;
    /* A new connection reopens a closed entry only for the backend that it would get anyway. */
    if (is_syn && is_closed(nat, found->state) && choose_backend(services, backends, tuple) != selector)
        return 0;
    return selector;
}

/* Updates or adds the NAT entry of a packet, whose lookup flow is in `slot`. Returns whether that has succeeded. */
INLINE int pass_nat(struct table *table, const struct conntrack *nat, u32 slot, const struct connection *connection,
                    const struct translation *found, u32 tcp_flags, const int is_reply)
{
    struct flow *lookup = flow_at(table, slot);
    barrier_data(connection);
    /* This only tells the control thread that the flow is in use, so it needs no atomic operation. */
    if (!lookup->packets)
        lookup->packets = 1;
    if (is_reply || found->word)
        return update_connection(nat, found->word, found->state, connection, is_reply, tcp_flags) != 0;
    const struct tuple reply = {
        {connection->client[0], connection->client[1], FIELD_GET(PORTS_CLIENT, connection->ports)},
        {connection->backend[0], connection->backend[1], FIELD_GET(PORTS_BACKEND, connection->ports)},
        FIELD_GET(PORTS_SEGMENT, connection->ports),
    };
    u64 word = insert_connection(nat, found->hash, hash_tuple(nat, &reply, 1), connection);
    volatile u64 *state = word ? word_at(nat, word) : 0;
    if (!state)
        return 0;
    /* A change retires the flow, and then scans conntrack. Both sides have a full barrier between their two steps, so
     * either that scan sees the entry, or this sees the flow retired and frees the entry again. */
    if (FIELD_GET(TAG_STATE, *(volatile u64 *)&table->tags[mask_index(SLOTS, slot)]) != TAG_LIVE) {
        u64 old = *state;
        __sync_val_compare_and_swap(state, old, old & STATE_VERSION);
        return 0;
    }
    __sync_fetch_and_add(&lookup->bytes, 1);
    return 1;
}
