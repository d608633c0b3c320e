/* Finds and updates TCP and UDP entries in the workers' conntrack tables. `pipelines/src/tables/conntrack` describes
 * their layout and locking, and supplies the parameters and the state machine. A program never evicts, remaps a port or
 * waits: it leaves such a packet to a worker.
 *
 * Words are addressed by their number in the BPF array; zero stands for none. Scans have no branches, so that the
 * verifier follows one path. */
#pragma once
#include "generated/conntrack_layout.h"
#include "generated/conntrack_parameters.h"
#include "packet.h"

enum { LINE_WORDS = 8, LINE_BYTES = LINE_WORDS * sizeof(u64), BUCKET_WORDS = BUCKET_LINES * LINE_WORDS };

/* A mask of ways has a bit for each word of a line. */
enum { ALL_WAYS = (1 << WAYS) - 1 };
_Static_assert(WAYS == LINE_WORDS, "a line has one word for each slot of its bucket");

struct conntrack {
    /* The BPF array. */
    const struct bpf_map_def *lines;
    const struct conntrack_parameters *parameters;
    /* The workers' time, in seconds. */
    u32 now;
};

/* An address as in `struct connection`, and a port in host order. */
struct socket {
    u64 high, low, port;
};

/* The key of a lookup. The server is the service for a request, and the backend for a reply. */
struct tuple {
    struct socket client, server;
    u64 segment;
};

INLINE volatile u64 *line_at(const struct conntrack *conntrack, u64 word)
{
    u32 number = word / LINE_WORDS;
    return bpf_map_lookup_elem(conntrack->lines, &number);
}

INLINE volatile u64 *word_at(const struct conntrack *conntrack, u64 word)
{
    volatile u64 *line = line_at(conntrack, word);
    return line ? line + mask_index(LINE_WORDS, word) : 0;
}

/* The XOR of the two halves of the 128-bit product. */
INLINE u64 folded_mul(u64 a, u64 b)
{
    u64 a_low = (u32)a, a_high = a >> 32;
    u64 b_low = (u32)b, b_high = b >> 32;
    u64 cross = a_high * b_low + (a_low * b_low >> 32);
    u64 middle = a_low * b_high + (u32)cross;
    return a * b ^ (a_high * b_high + (cross >> 32) + (middle >> 32));
}

/* As `Key::hash`, for a DNAT entry. */
INLINE u64 hash_tuple(const struct conntrack *conntrack, const struct tuple *tuple, u64 is_reply)
{
    const u64 *key = conntrack->parameters->key;
    const struct socket *client = &tuple->client, *server = &tuple->server;
    u64 addresses = folded_mul(client->high ^ key[0], client->low ^ key[1]) ^
                    folded_mul(server->high ^ key[2], server->low ^ key[3]);
    u64 other_fields = FIELD_PREP(TUPLE_PROTOCOL, conntrack->parameters->protocol) |
                       FIELD_PREP(TUPLE_SEGMENT, tuple->segment) | FIELD_PREP(TUPLE_CLIENT_PORT, client->port) |
                       FIELD_PREP(TUPLE_SERVER_PORT, server->port);
    u64 hash = folded_mul(folded_mul(addresses ^ key[4], other_fields ^ key[5]), GOLDEN_RATIO);
    return (hash & ~(u64)(HASH_SNAT | HASH_REPLY)) | is_reply * HASH_REPLY;
}

/* The first or the second of a hash's two choices below `count`, as in `Hash::bucket_pair`. */
INLINE u64 choice(u64 hash, int is_second, u64 count)
{
    return (is_second ? (u32)hash : hash >> 32) * count >> 32;
}

INLINE u64 state_tag(u64 hash)
{
    return (FIELD_GET(STATE_TAG, hash * GOLDEN_RATIO) & ~(u64)HASH_SNAT) | (hash & HASH_SNAT);
}

INLINE u64 index_tag(u64 hash)
{
    return (FIELD_GET(INDEX_TAG, hash * GOLDEN_RATIO) & ~(u64)HASH_SNAT) | (hash & HASH_SNAT);
}

/* Zero. A load from an address that includes it is ordered after the load of `value`, also on arm64. It stands in for
 * the workers' acquire loads, for which older kernels have no BPF instruction. */
INLINE u64 after(u64 value)
{
    asm volatile("%0 &= 0" : "+r"(value));
    return value;
}

INLINE u64 phase_of(u64 state)
{
    return FIELD_GET(STATE_PHASE, state);
}

INLINE u32 seconds_left(u64 state, u32 now)
{
    return FIELD_GET(STATE_EXPIRY, state) - now;
}

/* As `State::is_alive`: the phase is above PHASE_FILLING, and less than half of the wrapping time's range is left. */
INLINE u64 is_alive(u64 state, u32 now)
{
    return is_negative((PHASE_FILLING - phase_of(state)) & (seconds_left(state, now) - (1ull << 31)));
}

/* The number of bits in a mask of ways. The first product and the mask put each bit into a nibble of its own, and the
 * second product adds the nibbles in the eighth. */
INLINE u64 count_ways(u64 ways)
{
    u64 nibbles = (ways & ALL_WAYS) * 0x08040201 >> 3 & 0x11111111;
    return nibbles * 0x11111111 >> 28 & 0xf;
}

INLINE u64 first_way(u64 ways)
{
    return count_ways((ways & -ways) - 1);
}

/* The mask of a line's words in which a field of at most 32 bits equals `value`. */
INLINE u64 ways_with(const volatile u64 *line, const u64 field, u64 value)
{
    u64 ways = 0;
    for (int way = 0; way < WAYS; way++)
        ways |= is_negative((FIELD_GET(field, line[way]) ^ value) - 1) << way;
    return ways;
}

INLINE u64 live_ways(const volatile u64 *states, u32 now)
{
    u64 ways = 0;
    for (int way = 0; way < WAYS; way++)
        ways |= is_alive(states[way], now) << way;
    return ways;
}

/* A bucket's first state word. */
INLINE u64 bucket_word(const struct conntrack *conntrack, u64 bucket)
{
    return conntrack->parameters->first_bucket_word + bucket * BUCKET_WORDS;
}

/* The word at a position in the reverse index. */
INLINE u64 index_word(const struct conntrack *conntrack, u64 position)
{
    const u64 per_bucket = INDEX_LINES * WAYS;
    return bucket_word(conntrack, position / per_bucket) + FIRST_INDEX_LINE * LINE_WORDS + position % per_bucket;
}

/* The state word of the slot that the value of an index word leads to. */
INLINE u64 indexed_state_word(const struct conntrack *conntrack, u64 value)
{
    u32 slot = FIELD_GET(INDEX_SLOT, value) - 1;
    return bucket_word(conntrack, slot / WAYS) + slot % WAYS;
}

/* The state word of the first slot that may have a packet's connection. It takes no lock, so the slot can be reused at
 * any time: the caller compares the connection. */
INLINE u64 find_slot(const struct conntrack *conntrack, u64 hash, int is_reply)
{
    u64 buckets = conntrack->parameters->buckets;
    for (int is_second = 0; is_second < 2; is_second++) {
        u64 first = is_reply ? index_word(conntrack, choice(hash, is_second, buckets * INDEX_LINES) * WAYS)
                             : bucket_word(conntrack, choice(hash, is_second, buckets));
        volatile u64 *line = line_at(conntrack, first);
        if (!line)
            return 0;
        u64 ways = is_reply ? ways_with(line, INDEX_TAG, index_tag(hash)) : ways_with(line, STATE_TAG, state_tag(hash));
        if (!ways)
            continue;
        if (is_reply)
            return indexed_state_word(conntrack, line[mask_index(WAYS, first_way(ways))]);
        ways &= live_ways(line, conntrack->now);
        if (ways)
            return first + first_way(ways);
    }
    return 0;
}

/* The connection of the slot with this state word. */
INLINE volatile struct connection *connection_at(const struct conntrack *conntrack, u64 state_word)
{
    u64 line = FIRST_CONNECTION_LINE + state_word % WAYS;
    return (volatile struct connection *)line_at(conntrack, state_word + line * LINE_WORDS);
}

/* The value of a state word, or zero if its entry is not alive. */
INLINE u64 live_state(const struct conntrack *conntrack, u64 word)
{
    volatile u64 *state = word_at(conntrack, word);
    u64 value = state ? *state : 0;
    return value & -is_alive(value, conntrack->now);
}

INLINE u64 slot_number(const struct conntrack *conntrack, u64 state_word)
{
    return (state_word - conntrack->parameters->first_bucket_word) / BUCKET_WORDS * WAYS + state_word % WAYS;
}

/* The phase after a packet, with ESTABLISHED_FLAG. Zero if a worker has to see the packet. */
INLINE u64 transition(const struct conntrack *conntrack, u64 state, int is_reply, u64 tcp_flags)
{
    const struct conntrack_parameters *parameters = conntrack->parameters;
    u64 phase = mask_index(ARRAY_SIZE(parameters->transitions), phase_of(state));
    u64 flags = mask_index(ARRAY_SIZE(parameters->transitions[0][0]), tcp_flags);
    return parameters->transitions[phase][is_reply][flags];
}

INLINE int is_established(const struct conntrack *conntrack, u64 state)
{
    /* A SYN does not change that. A datagram flow counts from its first reply on. */
    return transition(conntrack, state, 0, TCPHDR_SYN) & ESTABLISHED_FLAG;
}

INLINE int is_closed(const struct conntrack *conntrack, u64 state)
{
    /* A SYN changes no other phase, apart from the first with direct routing. */
    u64 change = (transition(conntrack, state, 0, TCPHDR_SYN) & ~ESTABLISHED_FLAG) ^ phase_of(state);
    return change * is_negative(PHASE_OPENING - phase_of(state)) != 0;
}

/* As `IdleTimeout::seconds`. */
INLINE u32 idle_seconds(const struct connection *connection)
{
    u64 idle = FIELD_GET(ATTRIBUTE_IDLE, connection->attributes);
    return (IDLE_LEADING_BIT | FIELD_GET(IDLE_MANTISSA, idle)) << FIELD_GET(IDLE_EXPONENT, idle);
}

/* The state after a packet, as `State::after_event`. */
INLINE u64 state_after(const struct conntrack *conntrack, u64 state, int is_reply, u64 tcp_flags,
                       const struct connection *connection)
{
    u64 next = transition(conntrack, state, is_reply, tcp_flags);
    u64 phase = next & ~ESTABLISHED_FLAG;
    u32 seconds = next & ESTABLISHED_FLAG ? idle_seconds(connection) : conntrack->parameters->short_timeout;
    if (phase == phase_of(state) && seconds_left(state, conntrack->now) >= seconds)
        return state;
    u32 expiry = conntrack->now + seconds + seconds / EXPIRY_SLACK_DIVISOR + 1;
    return (state & STATE_IDENTITY) | FIELD_PREP(STATE_PHASE, phase) | FIELD_PREP(STATE_EXPIRY, expiry);
}

/* Updates the slot of a state word for a packet, if it has `connection` and was not reused since it had the state
 * `old`. Returns the state that the packet has found, or zero.
 *
 * A worker or a program on another CPU can refill the slot while it is compared, and changes its version first. So the
 * state is read before and after the connection, and halves of two connections are never taken for a third. They can
 * also update or end the entry: the compare-and-swap then fails, and a worker applies the packet to the new state. */
INLINE u64 update_connection(const struct conntrack *conntrack, u64 word, u64 old, const struct connection *connection,
                             int is_reply, u64 tcp_flags)
{
    volatile u64 *state = word_at(conntrack, word);
    volatile struct connection *stored = connection_at(conntrack, word + after(old));
    if (!state || !stored)
        return 0;
    u64 difference = 0;
    for (int field = 0; field < LINE_WORDS; field++)
        difference |= stored->words[field] ^ connection->words[field];
    u64 current = state[after(difference)];
    if (difference || FIELD_GET(STATE_IDENTITY, current) != FIELD_GET(STATE_IDENTITY, old) ||
        !is_alive(current, conntrack->now))
        return 0;
    u64 next = state_after(conntrack, current, is_reply, tcp_flags, connection);
    return next == current || __sync_val_compare_and_swap(state, current, next) == current ? current : 0;
}
