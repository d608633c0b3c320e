/* Finds, updates and adds TCP entries in the workers' conntrack tables. `pipelines/src/tables/conntrack` defines their layout and
 * locking, and supplies the parameters and the state machine. A program never evicts, remaps a port or waits: it leaves such a packet to a worker.
 *
 * Words are addressed by their number in the BPF array; zero stands for none. Scans have no branches, so that the verifier follows one path. */
#pragma once
#include "packet.h"

enum { LINE_WORDS = 8, BUCKET_WORDS = 12 * LINE_WORDS, SIDE_WORDS = 9 * LINE_WORDS, INDEX_WORDS = 10 * LINE_WORDS, INDEX_LINES = 2 };
enum { VACANT = 0, FILLING = 1, PHASES = 16 };

/* The flag of a phase whose timeout is the connection's idle timeout. */
enum { ESTABLISHED = 0x80 };

/* The bit in the hash of a reply's tuple. */
enum { REPLY_HASH = 2 };

#define GOLDEN_RATIO 0x9e3779b97f4a7c15

/* `Parameters` in `conntrack/kernel.rs`. */
struct conntrack_parameters {
    u64 buckets, first_bucket_word, first_lock_word, first_used_word, group_shift, short_timeout, key[6];
    /* The next phase, by the current one, the direction, and the flags FIN, SYN and RST. */
    u8 transitions[PHASES][2][8];
};

struct conntrack {
    /* The BPF array. */
    const struct map *lines;
    const struct conntrack_parameters *parameters;
    /* The workers' time, in seconds. */
    u32 now;
};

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
    return map_lookup(conntrack->lines, &number);
}

INLINE volatile u64 *word_at(const struct conntrack *conntrack, u64 word)
{
    volatile u64 *line = line_at(conntrack, word);
    return line ? line + mask_index(LINE_WORDS, word) : 0;
}

/* The XOR of the two halves of the 128-bit product. */
INLINE u64 folded_product(u64 a, u64 b)
{
    u64 a_low = (u32)a, a_high = a >> 32, b_low = (u32)b, b_high = b >> 32;
    u64 cross = a_high * b_low + (a_low * b_low >> 32), middle = a_low * b_high + (u32)cross;
    return a * b ^ (a_high * b_high + (cross >> 32) + (middle >> 32));
}

INLINE u64 hash_tuple(const struct conntrack *conntrack, const struct tuple *tuple, const struct socket *server, u64 is_reply)
{
    const u64 *key = conntrack->parameters->key;
    u64 addresses = folded_product(tuple->client.high ^ key[0], tuple->client.low ^ key[1]) ^ folded_product(server->high ^ key[2], server->low ^ key[3]);
    u64 other_fields = (u64)TCP << 48 | tuple->segment << 32 | tuple->client.port << 16 | server->port;
    return (folded_product(folded_product(addresses ^ key[4], other_fields ^ key[5]), GOLDEN_RATIO) & ~3ull) | is_reply * REPLY_HASH;
}

/* The first or the second of a hash's two choices below `count`. */
INLINE u64 choice(u64 hash, int is_second, u64 count)
{
    return (is_second ? (u32)hash : hash >> 32) * count >> 32;
}

INLINE u64 state_tag(u64 hash)
{
    return hash * GOLDEN_RATIO >> 48 & ~1ull;
}

INLINE u64 index_tag(u64 hash)
{
    return hash * GOLDEN_RATIO >> 32 & ~1ull;
}

/* The highest bit. The barrier keeps the compiler from turning it into a branch. */
INLINE u64 sign(u64 value)
{
    asm volatile("" : "+r"(value));
    return value >> 63;
}

/* Zero. A load from an address that includes it is ordered after the load of `value`, also on arm64. */
INLINE u64 after(u64 value)
{
    asm volatile("%0 &= 0" : "+r"(value));
    return value;
}

INLINE u64 phase_of(u64 state)
{
    return state >> 32 & 0xff;
}

INLINE u64 is_alive(u64 state, u32 now)
{
    return sign((FILLING - phase_of(state)) & ((u32)(state - now) - 0x80000000ull));
}

/* The number of bits in a mask of ways. */
INLINE u64 count_ways(u64 ways)
{
    return (((ways & 0xff) * 0x08040201 >> 3 & 0x11111111) * 0x11111111 >> 28) & 0xf;
}

INLINE u64 first_way(u64 ways)
{
    return count_ways((ways & -ways) - 1);
}

/* The mask of a line's words whose 32 bits from `shift` on equal `value`. */
INLINE u64 ways_with(const volatile u64 *line, int shift, u64 value)
{
    u64 ways = 0;
    for (int way = 0; way < LINE_WORDS; way++)
        ways |= sign(((u32)(line[way] >> shift) ^ value) - 1) << way;
    return ways;
}

INLINE u64 live_ways(const volatile u64 *states, u32 now)
{
    u64 ways = 0;
    for (int way = 0; way < LINE_WORDS; way++)
        ways |= is_alive(states[way], now) << way;
    return ways;
}

INLINE u64 bucket_word(const struct conntrack *conntrack, u64 bucket)
{
    return conntrack->parameters->first_bucket_word + bucket * BUCKET_WORDS;
}

/* The word at a position in the reverse index. */
INLINE u64 index_word(const struct conntrack *conntrack, u64 position)
{
    return bucket_word(conntrack, position / (INDEX_LINES * LINE_WORDS)) + INDEX_WORDS + position % (INDEX_LINES * LINE_WORDS);
}

/* The state word of the slot that an index word leads to. */
INLINE u64 indexed_state_word(const struct conntrack *conntrack, u64 value)
{
    u32 slot = value - 1;
    return bucket_word(conntrack, slot / LINE_WORDS) + slot % LINE_WORDS;
}

/* The state word of the first slot that may have a packet's connection. The caller compares the connection. */
INLINE u64 find_slot(const struct conntrack *conntrack, u64 hash, int is_reply)
{
    u64 buckets = conntrack->parameters->buckets;
    for (int is_second = 0; is_second < 2; is_second++) {
        u64 first = is_reply ? index_word(conntrack, choice(hash, is_second, buckets * INDEX_LINES) * LINE_WORDS)
                             : bucket_word(conntrack, choice(hash, is_second, buckets));
        volatile u64 *line = line_at(conntrack, first);
        if (!line)
            return 0;
        u64 ways = is_reply ? ways_with(line, 32, index_tag(hash)) : ways_with(line, 48, state_tag(hash));
        if (ways && is_reply)
            return indexed_state_word(conntrack, line[mask_index(LINE_WORDS, first_way(ways))]);
        if (ways && (ways &= live_ways(line, conntrack->now)))
            return first + first_way(ways);
    }
    return 0;
}

/* The connection of the slot with this state word. */
INLINE volatile u64 *connection_at(const struct conntrack *conntrack, u64 state_word)
{
    return line_at(conntrack, state_word + (1 + state_word % LINE_WORDS) * LINE_WORDS);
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
    return (state_word - conntrack->parameters->first_bucket_word) / BUCKET_WORDS * LINE_WORDS + state_word % LINE_WORDS;
}

INLINE u64 transition(const struct conntrack *conntrack, u64 state, int is_reply, u64 tcp_flags)
{
    return conntrack->parameters->transitions[mask_index(PHASES, phase_of(state))][is_reply][mask_index(8, tcp_flags)];
}

INLINE int is_established(const struct conntrack *conntrack, u64 state)
{
    /* A SYN does not change that. */
    return transition(conntrack, state, 0, SYN) & ESTABLISHED;
}

INLINE int is_closed(const struct conntrack *conntrack, u64 state)
{
    /* A SYN changes no other phase. */
    return (transition(conntrack, state, 0, SYN) & ~ESTABLISHED) != phase_of(state);
}

/* The state after a packet, as `State::after`. `last_word` is that of the connection, and has its idle timeout. */
INLINE u64 state_after(const struct conntrack *conntrack, u64 state, int is_reply, u64 tcp_flags, u64 last_word)
{
    u64 next = transition(conntrack, state, is_reply, tcp_flags), phase = next & ~ESTABLISHED, idle = last_word >> 50 & 0x3f;
    u32 seconds = next & ESTABLISHED ? (4 | (idle & 3)) << (idle >> 2) : conntrack->parameters->short_timeout;
    if (phase == phase_of(state) && (u32)(state - conntrack->now) >= seconds)
        return state;
    return state >> 40 << 40 | phase << 32 | (u32)(conntrack->now + seconds + seconds / 8 + 1);
}

/* Updates the slot of a state word for a packet, if it has `connection` and was not reused since it had the state `old`. Returns the
 * state that the packet has found, or zero. */
INLINE u64 update_connection(const struct conntrack *conntrack, u64 word, u64 old, const u64 connection[LINE_WORDS], int is_reply, u64 tcp_flags)
{
    volatile u64 *state = word_at(conntrack, word), *stored = connection_at(conntrack, word + after(old));
    if (!state || !stored)
        return 0;
    u64 difference = 0;
    for (int field = 0; field < LINE_WORDS; field++)
        difference |= stored[field] ^ connection[field];
    u64 current = state[after(difference)];
    if (difference || current >> 40 != old >> 40 || !is_alive(current, conntrack->now))
        return 0;
    u64 next = state_after(conntrack, current, is_reply, tcp_flags, connection[7]);
    return next == current || __sync_val_compare_and_swap(state, current, next) == current ? current : 0;
}

/* The position in the reverse index for a new entry, plus one. Zero if another connection may have its tuple, or if a worker has to
 * consider the one that had it. */
INLINE u64 free_index_position(const struct conntrack *conntrack, u64 hash)
{
    u64 lines = conntrack->parameters->buckets * INDEX_LINES;
    u64 first = choice(hash, 0, lines) * LINE_WORDS, second = choice(hash, 1, lines) * LINE_WORDS;
    volatile u64 *first_line = line_at(conntrack, index_word(conntrack, first)), *second_line = line_at(conntrack, index_word(conntrack, second));
    if (!first_line || !second_line)
        return 0;
    u64 first_ways = ways_with(first_line, 32, index_tag(hash)), second_ways = ways_with(second_line, 32, index_tag(hash));
    u64 matches = count_ways(first_ways) + count_ways(second_ways);
    if (!matches)
        first_ways = ways_with(first_line, 0, 0), second_ways = ways_with(second_line, 0, 0);
    if (matches > 1 || !(first_ways | second_ways))
        return 0;
    u64 position = count_ways(second_ways) > count_ways(first_ways) ? second + first_way(second_ways) : first + first_way(first_ways);
    volatile u64 *word = word_at(conntrack, index_word(conntrack, position));
    u64 value = word ? *word : 0;
    if (!value)
        return position + 1;
    volatile u64 *state_word = matches ? word_at(conntrack, indexed_state_word(conntrack, value)) : 0;
    u64 state = state_word ? *state_word : 0;
    int has_timed_out = phase_of(state) > FILLING && !is_alive(state, conntrack->now);
    return has_timed_out && !is_established(conntrack, state) ? position + 1 : 0;
}

/* Writes a connection into a free slot of the emptier bucket, in the order of `Table::fill`. Returns its state word. */
INLINE u64 fill_slot(const struct conntrack *conntrack, u64 forward, u64 reverse, const u64 connection[LINE_WORDS])
{
    const struct conntrack_parameters *parameters = conntrack->parameters;
    if (find_slot(conntrack, forward, 0) || !free_index_position(conntrack, reverse))
        return 0;
    u64 bucket = choice(forward, 0, parameters->buckets), second = choice(forward, 1, parameters->buckets);
    volatile u64 *first_states = line_at(conntrack, bucket_word(conntrack, bucket)), *second_states = line_at(conntrack, bucket_word(conntrack, second));
    if (!first_states || !second_states)
        return 0;
    u64 ways = ~live_ways(first_states, conntrack->now) & 0xff, second_ways = ~live_ways(second_states, conntrack->now) & 0xff;
    if (count_ways(second_ways) > count_ways(ways))
        bucket = second, ways = second_ways;
    u64 word = bucket_word(conntrack, bucket) + first_way(ways), slot = bucket * LINE_WORDS + first_way(ways), group = bucket >> parameters->group_shift;
    volatile u64 *state = word_at(conntrack, word), *side = word_at(conntrack, word + SIDE_WORDS), *line = connection_at(conntrack, word);
    volatile u64 *used = word_at(conntrack, parameters->first_used_word + group / 64);
    if (!ways || !state || !side || !line || !used)
        return 0;
    if (!(*used >> group % 64 & 1))
        __sync_fetch_and_or(used, 1ull << group % 64);
    u64 old = *state, filling = ((old >> 40) + 1 & 0xff) << 40 | (u64)FILLING << 32;
    if (is_alive(old, conntrack->now) || __sync_val_compare_and_swap(state, old, filling) != old)
        return 0;
    volatile u64 *old_index = word_at(conntrack, index_word(conntrack, *side >> 16));
    u64 old_value = old_index ? *old_index : 0;
    if (old_index && (u32)old_value == slot + 1)
        __sync_val_compare_and_swap(old_index, old_value, 0);
    u64 position = free_index_position(conntrack, reverse);
    volatile u64 *index = position-- ? word_at(conntrack, index_word(conntrack, position)) : 0;
    if (!index)
        return 0;
    *side = position << 16 | connection[6] >> 48;
    for (int field = 0; field < LINE_WORDS; field++)
        line[field] = connection[field];
    __sync_lock_test_and_set(index, index_tag(reverse) << 32 | (slot + 1));
    __sync_lock_test_and_set(state, state_after(conntrack, state_tag(forward) << 48 | filling, 0, SYN, connection[7]));
    return word;
}

/* The number of the lock of one of a new connection's two buckets and two index lines. */
INLINE u64 lock_number(const struct conntrack *conntrack, u64 forward, u64 reverse, u32 which)
{
    u64 buckets = conntrack->parameters->buckets;
    return which < 2 ? choice(forward, which, buckets) : buckets + choice(reverse, which - 2, buckets * INDEX_LINES);
}

/* Adds a connection for its SYN, and returns its state word. */
INLINE u64 insert_connection(const struct conntrack *conntrack, u64 forward, u64 reverse, const u64 connection[LINE_WORDS])
{
    u64 held = 0;
#pragma nounroll
    for (u32 which = 0; which < 4; which++) {
        u64 number = lock_number(conntrack, forward, reverse, which);
        volatile u64 *locks = word_at(conntrack, conntrack->parameters->first_lock_word + number / 64);
        if (locks)
            held |= (~__sync_fetch_and_or(locks, 1ull << number % 64) >> number % 64 & 1) << which;
    }
    u64 word = held == 0xf ? fill_slot(conntrack, forward, reverse, connection) : 0;
#pragma nounroll
    for (u32 which = 0; which < 4; which++) {
        u64 number = lock_number(conntrack, forward, reverse, which);
        volatile u64 *locks = word_at(conntrack, conntrack->parameters->first_lock_word + number / 64);
        if (locks)
            __sync_fetch_and_and(locks, ~((held >> which & 1) << number % 64));
    }
    return word;
}
