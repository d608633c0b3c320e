/* Creates the flows of a new TCP connection from templates, which name no client port. */
#pragma once
#include "packet.h"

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
    if (slot == MISS || template->credit <= 0 || !fits(template, packet))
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
