/* Adds entries to the workers' conntrack tables, as `pipelines/src/tables/conntrack/insert.rs` does.
 *
 * The locks keep out only other insertions. Readers take none, and neither do updates and removals of live entries. */
#pragma once
#include "conntrack.h"

/* An insertion holds the locks of its two buckets and its two index lines. */
enum { BUCKET_LOCKS = 2, LOCKS = 4, ALL_LOCKS = (1 << LOCKS) - 1 };

/* The locks and the used groups of buckets are bitmaps. */
enum { WORD_BITS = 64 };

/* The position in the reverse index for a new entry, plus one. Zero if another connection may have its tuple, or if a
 * worker has to consider the one that had it. */
INLINE u64 free_index_position(const struct conntrack *conntrack, u64 hash)
{
    u64 lines = conntrack->parameters->buckets * INDEX_LINES;
    u64 first = choice(hash, 0, lines) * WAYS;
    u64 second = choice(hash, 1, lines) * WAYS;
    volatile u64 *first_line = line_at(conntrack, index_word(conntrack, first));
    volatile u64 *second_line = line_at(conntrack, index_word(conntrack, second));
    if (!first_line || !second_line)
        return 0;
    u64 first_ways = ways_with(first_line, INDEX_TAG, index_tag(hash));
    u64 second_ways = ways_with(second_line, INDEX_TAG, index_tag(hash));
    u64 matches = count_ways(first_ways) + count_ways(second_ways);
    if (!matches) {
        first_ways = ways_with(first_line, INDEX_SLOT, 0);
        second_ways = ways_with(second_line, INDEX_SLOT, 0);
    }
    if (matches > 1 || !(first_ways | second_ways))
        return 0;
    u64 position = count_ways(second_ways) > count_ways(first_ways) ? second + first_way(second_ways)
                                                                    : first + first_way(first_ways);
    volatile u64 *word = word_at(conntrack, index_word(conntrack, position));
    u64 value = word ? *word : 0;
    if (!value)
        return position + 1;
    volatile u64 *state_word = matches ? word_at(conntrack, indexed_state_word(conntrack, value)) : 0;
    u64 state = state_word ? *state_word : 0;
    /* Only TCP has late segments that workers refuse: those of an established or aborted connection. */
    u64 is_tcp = is_negative(conntrack->parameters->protocol - IPPROTO_UDP);
    u64 is_refused =
        is_negative(phase_of(state) - PHASE_FILLING - 1) | is_established(conntrack, state) / ESTABLISHED_FLAG;
    return matches && !(is_alive(state, conntrack->now) | (is_tcp & is_refused)) ? position + 1 : 0;
}

/* Marks a free slot as filling, with its next version. Returns that state, or zero.
 *
 * A worker whose clock is behind can still refresh an entry that has expired here. The compare-and-swap then fails, and
 * the entry stays. It also orders the new version before the stores of the connection. */
INLINE u64 claim_slot(const struct conntrack *conntrack, volatile u64 *state)
{
    u64 old = *state;
    u64 filling = FIELD_PREP(STATE_VERSION, FIELD_GET(STATE_VERSION, old) + 1) | FIELD_PREP(STATE_PHASE, PHASE_FILLING);
    return is_alive(old, conntrack->now) || __sync_val_compare_and_swap(state, old, filling) != old ? 0 : filling;
}

/* Clears the index word of a slot's previous connection. Its line is not locked, so another insertion can take the word
 * at any time: the compare-and-swap then leaves it alone. */
INLINE void remove_from_index(const struct conntrack *conntrack, u64 position, u64 slot)
{
    volatile u64 *word = word_at(conntrack, index_word(conntrack, position));
    u64 value = word ? *word : 0;
    if (word && FIELD_GET(INDEX_SLOT, value) == slot + 1)
        __sync_val_compare_and_swap(word, value, 0);
}

/* Writes a connection into a free slot of the emptier bucket, in the order of `Table::write_slot`. Returns its state
 * word. */
INLINE u64 fill_slot(const struct conntrack *conntrack, u64 forward, u64 reverse, const struct connection *connection)
{
    const struct conntrack_parameters *parameters = conntrack->parameters;
    /* Another writer may have added either tuple between the caller's lookup and the locks. */
    if (find_slot(conntrack, forward, 0) || !free_index_position(conntrack, reverse))
        return 0;
    u64 bucket = choice(forward, 0, parameters->buckets);
    u64 second = choice(forward, 1, parameters->buckets);
    volatile u64 *first_states = line_at(conntrack, bucket_word(conntrack, bucket));
    volatile u64 *second_states = line_at(conntrack, bucket_word(conntrack, second));
    if (!first_states || !second_states)
        return 0;
    u64 ways = ~live_ways(first_states, conntrack->now) & ALL_WAYS;
    u64 second_ways = ~live_ways(second_states, conntrack->now) & ALL_WAYS;
    if (count_ways(second_ways) > count_ways(ways)) {
        bucket = second;
        ways = second_ways;
    }
    u64 word = bucket_word(conntrack, bucket) + first_way(ways);
    u64 slot = bucket * WAYS + first_way(ways);
    u64 group = bucket >> parameters->group_shift;
    volatile u64 *state = word_at(conntrack, word);
    volatile u64 *side = word_at(conntrack, word + SIDE_LINE * LINE_WORDS);
    volatile struct connection *stored = connection_at(conntrack, word);
    volatile u64 *used = word_at(conntrack, parameters->first_used_word + group / WORD_BITS);
    if (!ways || !state || !side || !stored || !used)
        return 0;
    /* The control thread's scans skip a group without its bit, so that is set first. */
    if (!(*used >> group % WORD_BITS & 1))
        __sync_fetch_and_or(used, 1ull << group % WORD_BITS);
    u64 filling = claim_slot(conntrack, state);
    if (!filling)
        return 0;
    remove_from_index(conntrack, FIELD_GET(SIDE_INDEX_POSITION, *side), slot);
    u64 position = free_index_position(conntrack, reverse);
    volatile u64 *index = position-- ? word_at(conntrack, index_word(conntrack, position)) : 0;
    /* A slot that stays in PHASE_FILLING counts as free. */
    if (!index)
        return 0;
    *side = FIELD_PREP(SIDE_INDEX_POSITION, position) |
            FIELD_PREP(SIDE_SOURCE_PORT, FIELD_GET(PORTS_CLIENT, connection->ports));
    for (int field = 0; field < LINE_WORDS; field++)
        stored->words[field] = connection->words[field];
    /* The exchanges are full barriers, so a reader that finds the slot by either word sees the whole connection. */
    __sync_lock_test_and_set(index, FIELD_PREP(INDEX_TAG, index_tag(reverse)) | FIELD_PREP(INDEX_SLOT, slot + 1));
    u64 tagged = FIELD_PREP(STATE_TAG, state_tag(forward)) | filling;
    __sync_lock_test_and_set(state, state_after(conntrack, tagged, 0, TCPHDR_SYN, connection));
    return word;
}

/* The number of the lock of one of a new connection's two buckets and two index lines. */
INLINE u64 lock_number(const struct conntrack *conntrack, u64 forward, u64 reverse, u32 which)
{
    u64 buckets = conntrack->parameters->buckets;
    return which < BUCKET_LOCKS ? choice(forward, which, buckets)
                                : buckets + choice(reverse, which - BUCKET_LOCKS, buckets * INDEX_LINES);
}

/* Adds a connection for its first packet, and returns its state word.
 *
 * Each lock is tried once. If a worker or another program holds one, or if both choices of a hash are the same, the
 * packet goes to a worker. A lock does not record its holder, so nobody else may clear one while a program can be here:
 * see `Table::release_abandoned_locks`. */
INLINE u64 insert_connection(const struct conntrack *conntrack, u64 forward, u64 reverse,
                             const struct connection *connection)
{
    u64 held = 0;
#pragma nounroll
    for (u32 which = 0; which < LOCKS; which++) {
        u64 number = lock_number(conntrack, forward, reverse, which);
        volatile u64 *locks = word_at(conntrack, conntrack->parameters->first_lock_word + number / WORD_BITS);
        if (locks) {
            u64 were_free = ~__sync_fetch_and_or(locks, 1ull << number % WORD_BITS);
            held |= (were_free >> number % WORD_BITS & 1) << which;
        }
    }
    u64 word = held == ALL_LOCKS ? fill_slot(conntrack, forward, reverse, connection) : 0;
#pragma nounroll
    for (u32 which = 0; which < LOCKS; which++) {
        u64 number = lock_number(conntrack, forward, reverse, which);
        volatile u64 *locks = word_at(conntrack, conntrack->parameters->first_lock_word + number / WORD_BITS);
        if (locks)
            __sync_fetch_and_and(locks, ~((held >> which & 1) << number % WORD_BITS));
    }
    return word;
}
