/* The XDP program of the packet generator and its reflector. It redirects their frames, and passes all others to the host. */
#include "sockets.h"

/* The loader replaces these. `netdev/src/xdp/selector.rs` has the same values. */
enum { SELECTION = 0x67656e00, RUN, HEADERS_LEN };
enum { ALL, STAMPS, FINGERPRINTS, REFLECTED };

enum { IPV4 = 0x0800, IPV6 = 0x86dd, VLAN = 0x8100, SERVICE_VLAN = 0x88a8, TCP = 6, UDP = 17, MAX_TAGS = 2 };

static u64 (*const frame_length)(struct xdp_md *context) = (void *)188;
static long (*const load_bytes)(struct xdp_md *context, u32 offset, void *to, u32 length) = (void *)189;

/* The fingerprints of a capture, or a reflector's runs with their lengths of headers. The loader sets the capacity. */
struct map keys SECTION("maps") = { MAP_HASH, sizeof(u64), sizeof(u32), 1, 0 };

struct frame {
    u32 length, l3, ethertype;
};

/* `Stamp` in `perf/src/generator/stamp.rs`, as 16-bit words, and the flow of the frame that opens a reflector's session. */
enum { RUN_WORD = 0, LENGTH_WORD = 2, FLOW_WORD = 3, STAMP_WORDS = 9, STAMP_LEN = 2 * STAMP_WORDS };
#define OPEN_FLOW 0xffff6802

struct stamp {
    u32 run, length, flow;
    /* The sum of all words but the run and the length. */
    u32 sum;
};

INLINE int parse(struct xdp_md *context, struct frame *frame)
{
    frame->length = frame_length(context);
    for (u32 tags = 0; tags <= MAX_TAGS; tags++) {
        u16 ethertype;
        if (load_bytes(context, 12 + 4 * tags, &ethertype, sizeof ethertype))
            return 0;
        frame->ethertype = __builtin_bswap16(ethertype);
        frame->l3 = 14 + 4 * tags;
        if (frame->ethertype != VLAN && frame->ethertype != SERVICE_VLAN)
            break;
    }
    return 1;
}

INLINE int read_stamp(struct xdp_md *context, const struct frame *frame, struct stamp *stamp)
{
    u16 words[STAMP_WORDS];
    if (load_bytes(context, frame->length - STAMP_LEN, words, STAMP_LEN))
        return 0;
    stamp->run = __builtin_bswap16(words[RUN_WORD]);
    stamp->length = __builtin_bswap16(words[LENGTH_WORD]);
    stamp->flow = (u32)__builtin_bswap16(words[FLOW_WORD]) << 16 | __builtin_bswap16(words[FLOW_WORD + 1]);
    stamp->sum = 0;
#pragma unroll
    for (int word = 0; word < STAMP_WORDS; word++)
        if (word != RUN_WORD && word != LENGTH_WORD)
            stamp->sum += __builtin_bswap16(words[word]);
    return 1;
}

/* Whether the stamp's Internet checksum is right with this run and length. */
INLINE int verifies(const struct stamp *stamp, u32 run, u32 length)
{
    u32 sum = stamp->sum + run + length;
    sum = (sum & 0xffff) + (sum >> 16);
    return (sum & 0xffff) + (sum >> 16) == 0xffff;
}

/* As `Signature::matches`. */
INLINE int has_signature(const struct frame *frame, const struct stamp *stamp, u32 run, u32 headers_len)
{
    u32 length = (u16)(frame->length - frame->l3 - headers_len);
    if (stamp->run != run)
        return stamp->length == length && verifies(stamp, run, length);
    return stamp->length == length || verifies(stamp, run, stamp->length) || verifies(stamp, run, length);
}

INLINE int is_reflected(const struct frame *frame, const struct stamp *stamp)
{
    if (stamp->flow == OPEN_FLOW && stamp->length == STAMP_LEN && verifies(stamp, stamp->run, STAMP_LEN))
        return 1;
    u64 run = stamp->run;
    const u32 *headers_len = map_lookup(&keys, &run);
    return headers_len && has_signature(frame, stamp, stamp->run, *headers_len);
}

enum { PREFIX_WORDS = 8, PREFIX_LEN = 8 * PREFIX_WORDS };

union prefix {
    u64 words[PREFIX_WORDS];
    u16 pairs[PREFIX_LEN / 2];
    u8 bytes[PREFIX_LEN];
};

INLINE int load_prefix(struct xdp_md *context, const struct frame *frame, u64 length, union prefix *prefix)
{
    *prefix = (union prefix){};
    u64 last = length > PREFIX_LEN ? PREFIX_LEN - 1 : length - 1;
    /* Keeps the mask, from which the verifier learns the bounds. */
    asm volatile("" : "+r"(last));
    return length && !load_bytes(context, frame->l3, prefix, (last & (PREFIX_LEN - 1)) + 1);
}

INLINE void clear_checksum(union prefix *prefix, u32 protocol, const int l4)
{
    if (protocol == UDP)
        prefix->pairs[(l4 + 6) / 2] = 0;
    if (protocol == TCP)
        prefix->pairs[(l4 + 16) / 2] = 0;
}

/* As `Fingerprint::of` in `perf/src/generator/fingerprint.rs`. */
INLINE u64 fingerprint(struct xdp_md *context, const struct frame *frame)
{
    union prefix prefix;
    u32 length = frame->length - frame->l3, stated = 0;
    load_prefix(context, frame, length, &prefix);
    if (frame->ethertype == IPV4)
        stated = __builtin_bswap16(prefix.pairs[1]);
    if (frame->ethertype == IPV6)
        stated = 40 + __builtin_bswap16(prefix.pairs[2]);
    if (stated >= 20 && stated < length)
        load_prefix(context, frame, stated, &prefix);
    if (frame->ethertype == IPV4) {
        prefix.bytes[1] = prefix.bytes[8] = prefix.pairs[5] = 0;
        clear_checksum(&prefix, prefix.bytes[9], 20);
    }
    if (frame->ethertype == IPV6) {
        prefix.pairs[0] = prefix.pairs[1] = prefix.bytes[7] = 0;
        clear_checksum(&prefix, prefix.bytes[6], 40);
    }
    u64 hash = frame->ethertype;
#pragma unroll
    for (int word = 0; word < PREFIX_WORDS; word++) {
        hash *= 0x9e3779b97f4a7c15;
        hash ^= hash >> 32;
        hash ^= prefix.words[word];
    }
    return hash;
}

INLINE int is_selected(struct xdp_md *context)
{
    u64 selection = LOADED(SELECTION);
    struct frame frame;
    struct stamp stamp;
    if (selection == ALL)
        return 1;
    if (!parse(context, &frame))
        return 0;
    if (selection == FINGERPRINTS) {
        u64 key = fingerprint(context, &frame);
        return map_lookup(&keys, &key) != 0;
    }
    if (!read_stamp(context, &frame, &stamp))
        return 0;
    if (selection == REFLECTED)
        return is_reflected(&frame, &stamp);
    return has_signature(&frame, &stamp, LOADED(RUN), LOADED(HEADERS_LEN));
}

SECTION("xdp.frags") int heddle_gen(struct xdp_md *context)
{
    struct counters *counters = cpu_counters();
    if (!counters)
        return XDP_PASS;
    if (is_selected(context))
        return redirect_to_socket(context, counters);
    counters->passed++;
    return XDP_PASS;
}
