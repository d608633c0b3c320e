/* Service flows, which match all TCP connections of one client to one server's port. `dataplane/src/flows/services.rs`
 * describes them. */
#pragma once
#include "published.h"

/* As `Fields::reversed`, with wildcard ports. */
INLINE void reverse(struct fields *key, const struct fields *result)
{
    *key = *result;
    key->ports = 0;
    key->dscp = 0;
    /* Rotating the three words by one and a half swaps the two MAC addresses. */
    for (int word = 0; word < 3; word++)
        key->macs[word] = result->macs[(word + 1) % 3] >> 16 | result->macs[(word + 2) % 3] << 16;
    __builtin_memcpy(key->addresses[SOURCE], result->addresses[DESTINATION], 16);
    __builtin_memcpy(key->addresses[DESTINATION], result->addresses[SOURCE], 16);
}

/* Whether the other direction of a packet's connection has its own flow. Overwrites `key`. */
INLINE int has_reverse_flow(struct table *table, struct fields *key, const struct fields *result, u32 ports)
{
    reverse(key, result);
    u32 swapped_ports = ports >> 16 | ports << 16;
    return find_hash(table, mix_hash(hash_fields(table, key), swapped_ports)) != MISS;
}

/* A packet's ports after a service flow. */
INLINE u32 result_ports(const struct flow *flow, const struct packet *packet, u32 is_reply)
{
    return flow->decision.result.ports | (packet->ports & (is_reply ? DESTINATION_PORT : SOURCE_PORT));
}

/* `segment.has_own_flows`. Overwrites the packet's key. */
INLINE int has_own_flows(struct table *table, const struct flow *flow, struct packet *packet, u64 unmarked,
                         u32 is_reply)
{
    return find_hash(table, mix_hash(unmarked, packet->ports)) != MISS ||
           has_reverse_flow(table, &packet->key, &flow->decision.result, result_ports(flow, packet, is_reply));
}

/* The slot of the SERVICE_TRACKED flow that a packet's NAT entry selects, or MISS. */
INLINE u32 find_tracked(struct table *table, const struct services *services, const struct conntrack *nat,
                        const struct flow *lookup, const struct packet *packet, u64 unmarked, struct translation *found,
                        const int is_reply)
{
    const struct fields *key = &packet->key;
    struct tuple tuple = {.segment = (u16)lookup->parameters[PARAMETER_SEGMENT]};
    struct socket *source = is_reply ? &tuple.server : &tuple.client;
    struct socket *destination = is_reply ? &tuple.client : &tuple.server;
    *source = socket_of(key->addresses[SOURCE], key->is_v6, source_port(packet->ports));
    *destination = socket_of(key->addresses[DESTINATION], key->is_v6, destination_port(packet->ports));
    u64 selector = find_translation(table, services, nat, lookup, &tuple, packet->tcp_flags, found, is_reply, is_reply);
    u32 tracked = selector ? find(table, key, mix_hash(mix_hash(unmarked, key->ports), selector)) : MISS;
    return tracked != MISS && flow_at(table, tracked)->admission == SERVICE_TRACKED ? tracked : MISS;
}

/* `pass_nat` for a SERVICE_TRACKED flow, whose headers have all addresses of the entry. */
INLINE int pass_tracked(struct table *table, const struct conntrack *nat, u32 slot, const struct flow *flow,
                        const struct translation *found, const struct segment *segment, const int is_reply)
{
    const struct fields *matched = &flow->decision.matched, *result = &flow->decision.result;
    const struct socket client = socket_of(matched->addresses[is_reply ? DESTINATION : SOURCE], matched->is_v6, 0);
    const struct socket service = is_reply ? source_of(result) : destination_of(matched);
    const struct socket backend = is_reply ? source_of(matched) : destination_of(result);
    const u64 network = FIELD_GET(PORTS_SEGMENT, flow_at(table, slot)->parameters[PARAMETER_SEGMENT]);
    const struct connection connection = {
        .client = {client.high, client.low},
        .service = {service.high, service.low},
        .backend = {backend.high, backend.low},
        .ports = FIELD_PREP(PORTS_CLIENT, segment->client_port) | FIELD_PREP(PORTS_SERVICE, service.port) |
                 FIELD_PREP(PORTS_BACKEND, backend.port) | FIELD_PREP(PORTS_SEGMENT, network),
        .attributes = flow->parameters[PARAMETER_ATTRIBUTES],
    };
    return pass_nat(table, nat, slot, &connection, found, segment->tcp_flags, is_reply);
}

/* Whether ACLs may pass a packet without a worker. A SYN must be part of an ordinary handshake, and needs a daemon,
 * which logs the connection and revokes the permissions of a reused address. */
INLINE int suits_acls(const struct services *services, const struct segment *segment, u64 now)
{
    u32 handshake = segment->is_reply ? SYN_ACK : TCPHDR_SYN;
    return !(segment->tcp_flags & TCPHDR_SYN) ||
           ((segment->tcp_flags & CONTROL_FLAGS) == handshake && now < services->backlog_expiry_ns);
}

/* Passes a packet through conntrack for the flow in `slot`, in the pipeline's order: the sender's ACL, NAT, and the
 * receiver's ACL. Returns the slot of the flow that forwards it, or MISS. */
INLINE u32 track(struct table *table, const struct services *services, struct packet *packet, u32 bytes, u32 slot,
                 u64 unmarked, u64 now, const int has_nat, const int is_reply)
{
    u32 seconds = conntrack_time(services, now);
    const struct conntrack nat = {&lines, (const void *)services->nat_conntrack[TCP_MACHINE], seconds};
    const struct conntrack acl = {&acl_lines, (const void *)services->acl_conntrack, seconds};
    struct translation found = {};
    u32 forwarding =
        has_nat ? find_tracked(table, services, &nat, flow_at(table, slot), packet, unmarked, &found, is_reply) : slot;
    const struct flow *flow = flow_at(table, forwarding);
    if (forwarding == MISS || !fits(&flow->decision, packet))
        return MISS;
    struct segment segment = {client_port_of(packet, is_reply), packet->tcp_flags, is_reply, 0};
    u32 first_row = flow->parameters[PARAMETER_ACL_ROW];
    u32 sender = NO_SLOT;
    int is_nat_ordered = has_nat && depends_on_order(&nat, found.state, segment.tcp_flags);
    if (first_row || is_nat_ordered)
        segment.has_own_flows = has_own_flows(table, flow, packet, unmarked, is_reply);
    if (segment.has_own_flows && is_nat_ordered)
        return MISS;
    if (first_row)
        sender = LOADED(HAS_ACLS) && suits_acls(services, &segment, now) ? pass_acl(&acl, first_row + SENDER, &segment)
                                                                         : MISS;
    if (sender == MISS || (has_nat && !pass_tracked(table, &nat, slot, flow, &found, &segment, is_reply)))
        return MISS;
    if (!LOADED(HAS_ACLS) || !first_row)
        return forwarding;
    u32 receiver = pass_acl(&acl, first_row + RECEIVER, &segment);
    if (receiver == MISS)
        return MISS;
    add_bytes(sender, SENDER, bytes);
    add_bytes(receiver, RECEIVER, bytes);
    return forwarding;
}

/* Whether a packet may belong to a connection in the opposite direction: to a backend at what the flow takes for the
 * client's port, or with a return path.
 *
 * Branches would multiply the paths that the verifier follows through `track`. So each condition is the lowest bit of a
 * word, to which a division moves a flag. */
INLINE int may_be_reversed(const struct services *shared, const struct flow *flow, const struct packet *packet,
                           u32 is_reply)
{
    u64 client_port = client_port_of(packet, is_reply);
    u64 word = mask_index(ARRAY_SIZE(shared->backend_ports), client_port / WORD_BITS);
    u64 is_backend = shared->backend_ports[word] >> client_port % WORD_BITS;
    u64 is_exempt = flow->notes.flags / NOTE_EPHEMERAL_CLIENTS & client_port / FIRST_EPHEMERAL_PORT;
    u64 opens_reverse = is_reply & packet->tcp_flags / TCPHDR_SYN & ~packet->tcp_flags / TCPHDR_ACK;
    u64 may_reach_backend = is_backend & (~is_exempt | opens_reverse) & ~flow->notes.flags / NOTE_ONLY_ACLS;
    u64 may_return = flow->notes.flags / NOTE_NEEDS_EPHEMERAL_PORT & ~client_port / FIRST_EPHEMERAL_PORT;
    return (may_reach_backend | may_return) & 1;
}

/* The service flow of a TCP packet that has no other flow, or MISS. `unmarked` is its hash without ports and DSCP, and
 * `backlog` is null if there is no worker. Overwrites the packet's key. */
INLINE u32 find_service_flow(struct __sk_buff *skb, struct table *table, struct packet *packet,
                             const struct backlog *backlog, u64 unmarked, u64 now, const int is_from_host,
                             const int is_from_peer)
{
    if (is_from_host && is_to_relay(&packet->key))
        return track_published(skb, table, packet, backlog, unmarked, now, CLIENT_TO_ENTRY);
    if (is_from_peer && is_from_relay(&packet->key))
        return is_to_relay(&packet->key) ? track_published(skb, table, packet, backlog, unmarked, now, PEER_TO_ENTRY)
                                         : track_published(skb, table, packet, backlog, unmarked, now, ENTRY_TO_PEER);
    u32 is_reply = 0, slot = MISS, bytes = skb->len;
#pragma nounroll
    for (u32 wildcard = SOURCE_PORT; wildcard && slot == MISS; wildcard <<= 16) {
        is_reply = wildcard != SOURCE_PORT;
        packet->key.ports = packet->ports & ~wildcard;
        slot = find(table, &packet->key, mix_hash(unmarked, packet->key.ports));
    }
    if (slot == MISS && !is_from_host && !is_from_peer)
        return track_published(skb, table, packet, backlog, unmarked, now, FROM_BACKEND);
    struct services *shared = slot == MISS ? 0 : single_entry(&services);
    if (!shared || may_be_reversed(shared, flow_at(table, slot), packet, is_reply) ||
        lacks_daemon(table, flow_at(table, slot), now) || must_wait(shared, backlog, now))
        return MISS;
    u64 kind = flow_at(table, slot)->admission;
    /* Constant arguments give each case its own copy of `track`, without the branches of the others. */
    if (kind == SERVICE_STATELESS)
        return is_reply ? track(table, shared, packet, bytes, slot, unmarked, now, 0, 1)
                        : track(table, shared, packet, bytes, slot, unmarked, now, 0, 0);
    if (kind == SERVICE_LOOKUP && !is_from_host && LOADED(HAS_NAT))
        return is_reply ? track(table, shared, packet, bytes, slot, unmarked, now, 1, 1)
                        : track(table, shared, packet, bytes, slot, unmarked, now, 1, 0);
    return MISS;
}
