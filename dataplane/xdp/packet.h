/* Reads the headers of a TCP or UDP packet, and rewrites them as a flow says. */
#pragma once
#include "flows.h"
#include "generated/big_tcp.h"

enum { SYN_ACK = TCPHDR_SYN | TCPHDR_ACK, CONTROL_FLAGS = SYN_ACK | TCPHDR_RST | TCPHDR_FIN };

/* The fields of the fourth word of a TCP header, and of an option's word, as a little-endian load has them. */
#define TCP_DATA_OFFSET GENMASK_ULL(7, 4)
#define TCP_FLAGS GENMASK_ULL(15, 8)
#define OPTION_KIND_AND_LENGTH GENMASK_ULL(15, 0)
#define OPTION_VALUE GENMASK_ULL(31, 16)

/* The data offset of a TCP header without options, and the kind and length of the MSS option. */
enum { TCP_MIN_WORDS = 5, MSS_OPTION = 0x0204 };
enum { ANY_MSS = 0xffff };

/* The masks of a 32-bit word that holds both ports as they are on the wire. */
#define SOURCE_PORT 0x0000ffffu
#define DESTINATION_PORT 0xffff0000u

/* BIG TCP: a longer frame has zero as its IP length. A worker splits it into parts of at most MAX_PART_PAYLOAD bytes.
 * Over IPv6, many kernels give it a hop-by-hop header that starts with JUMBO_BEFORE_TCP. */
enum { MAX_FRAME = ETH_HLEN + 0xffff };

/* The start of a frame. Two bytes in front align the IP header. */
struct __attribute__((aligned(4))) frame {
    u16 padding, macs[6], ethertype;
    union {
        u16 v4_words[10];
        struct {
            u8 version, class;
            u16 length, identification, fragment;
            u8 ttl, protocol;
            u16 checksum;
            u32 source, destination, transport[6];
        } v4;
        struct {
            u8 version, class;
            u16 label, length;
            u8 protocol, ttl;
            u32 source[4], destination[4], transport[8];
        } v6;
    };
};

/* A whole TCP or UDP packet without options or extension headers. */
struct packet {
    struct fields key;
    u32 ports, tcp_flags;
    /* The MSS of a SYN; ANY_MSS if that is not its first option. */
    u32 mss;
    /* The length of its longest segment, from the IP header on. */
    u32 longest;
    /* The number of parts into which a worker splits it: more than one only for BIG TCP. */
    u32 parts;
    /* The offset of its TCP or UDP header in the frame. */
    u32 transport;
};

/* The words of a transport header that `parse` reads. The last two are those of TCP. */
struct transport {
    u32 ports, offset_and_flags, first_option;
};

INLINE struct transport transport_at(const u32 *words)
{
    return (struct transport){.ports = words[0], .offset_and_flags = words[3], .first_option = words[TCP_MIN_WORDS]};
}

INLINE u32 mss_of(u32 option)
{
    int is_mss = FIELD_GET(OPTION_KIND_AND_LENGTH, option) == bpf_htons(MSS_OPTION);
    return is_mss ? bpf_ntohs(FIELD_GET(OPTION_VALUE, option)) : ANY_MSS;
}

INLINE be16 source_port(u32 ports)
{
    return ports;
}

INLINE be16 destination_port(u32 ports)
{
    return ports >> 16;
}

/* Returns whether a flow can match the packet. `Segment::parse` accepts the same ones. */
INLINE int parse(struct __sk_buff *skb, struct packet *packet)
{
    struct frame frame = {};
    struct transport transport;
    u32 length = skb->len, ip_length, headers, jumbo = 0;
    /* A GSO packet has its payload in other pages, which are slower to read than its headers. */
    u64 loaded = skb->protocol == bpf_htons(ETH_P_IP) && length > ETH_HLEN + sizeof frame.v4
                     ? ETH_HLEN + sizeof frame.v4
                     : length;
    /* Keeps the verifier from losing the bounds in a copy. */
    barrier_var(loaded);
    if (loaded > sizeof frame - sizeof frame.padding)
        loaded = sizeof frame - sizeof frame.padding;
    struct fields *key = &packet->key;
    int is_on_parent = key->device & DEVICE_PARENT;
    if (loaded < ETH_HLEN + IPV4_HLEN + UDP_HLEN || (skb->vlan_present && !is_on_parent) ||
        bpf_skb_load_bytes(skb, 0, frame.macs, loaded))
        return 0;
    if (is_on_parent && skb->vlan_present)
        key->tag = tag_of(skb);
    if (frame.ethertype == bpf_htons(ETH_P_IP)) {
        if (frame.v4.version != IPV4_WITHOUT_OPTIONS || frame.v4.fragment & bpf_htons(IP_MF | IP_OFFSET) ||
            frame.v4.ttl <= 1)
            return 0;
        if (header_sum(frame.v4_words) != 0xffff)
            return 0;
        key->protocol = frame.v4.protocol;
        key->dscp = frame.v4.class >> 2;
        key->addresses[SOURCE][0] = frame.v4.source;
        key->addresses[DESTINATION][0] = frame.v4.destination;
        transport = transport_at(frame.v4.transport);
        packet->ports = transport.ports;
        headers = IPV4_HLEN;
        ip_length = bpf_ntohs(frame.v4.length);
    } else if (frame.ethertype == bpf_htons(ETH_P_IPV6)) {
        if (frame.v6.version >> 4 != 6 || frame.v6.ttl <= 1)
            return 0;
        key->is_v6 = 1;
        key->protocol = frame.v6.protocol;
        /* The DSCP has four bits in the header's first byte, and two in its second. */
        key->dscp = (frame.v6.version & 0x0f) << 2 | frame.v6.class >> 6;
        __builtin_memcpy(key->addresses[SOURCE], frame.v6.source, 16);
        __builtin_memcpy(key->addresses[DESTINATION], frame.v6.destination, 16);
        transport = transport_at(frame.v6.transport);
        packet->ports = transport.ports;
        headers = IPV6_HLEN;
        ip_length = frame.v6.length ? IPV6_HLEN + bpf_ntohs(frame.v6.length) : 0;
        if (!ip_length && key->protocol == IPPROTO_HOPOPTS && frame.v6.transport[0] == JUMBO_BEFORE_TCP) {
            transport = transport_at(frame.v6.transport + JUMBO_HEADER_LEN / 4);
            packet->ports = transport.ports;
            key->protocol = IPPROTO_TCP;
            jumbo = JUMBO_HEADER_LEN;
        }
    } else {
        return 0;
    }
    packet->transport = ETH_HLEN + headers + jumbo;
    if (key->protocol == IPPROTO_TCP) {
        u32 tcp_words = FIELD_GET(TCP_DATA_OFFSET, transport.offset_and_flags);
        if (tcp_words < TCP_MIN_WORDS)
            return 0;
        headers += 4 * tcp_words;
        packet->tcp_flags = FIELD_GET(TCP_FLAGS, transport.offset_and_flags);
        if (packet->tcp_flags & TCPHDR_SYN && tcp_words > TCP_MIN_WORDS)
            packet->mss = mss_of(transport.first_option);
    } else if (key->protocol == IPPROTO_UDP) {
        headers += UDP_HLEN;
    } else {
        return 0;
    }
    for (int word = 0; word < 3; word++)
        key->macs[word] = frame.macs[2 * word] | (u32)frame.macs[2 * word + 1] << 16;
    packet->longest = skb->gso_size ? headers + skb->gso_size : ip_length;
    packet->parts = 1;
    if (!ip_length && length > MAX_FRAME && skb->gso_size && key->protocol == IPPROTO_TCP) {
        u32 part = MAX_PART_PAYLOAD - MAX_PART_PAYLOAD % skb->gso_size;
        ip_length = length - ETH_HLEN;
        packet->parts = (ip_length - headers - jumbo + part - 1) / part;
    }
    int is_padded = is_on_parent && length <= MIN_FRAME_LEN && ip_length + ETH_HLEN < length;
    int is_whole = (ip_length + ETH_HLEN == length || is_padded) && headers <= ip_length;
    return is_whole && packet->ports & SOURCE_PORT && packet->ports & DESTINATION_PORT;
}

/* Workers send the ICMP error for a packet above the MTU, and clamp the MSS. */
INLINE int fits(const struct decision *decision, const struct packet *packet)
{
    return packet->longest <= decision->mtu && packet->mss <= decision->mss;
}

/* The part of a rewrite that differs between the connections of a service flow. The addresses are XORed with the
 * packet's, and the other fields are added to those of the flow. */
struct patch {
    u32 addresses[2][4];
    u32 ports, address_csum_delta, port_csum_delta;
    /* Identifies the packet. */
    u32 packet;
};

/* Beside a slot's number: the packet needs a patch too. */
enum { HAS_PATCH = SLOTS };

SEC("maps") struct bpf_map_def patches = {BPF_MAP_TYPE_PERCPU_ARRAY, sizeof(u32), sizeof(struct patch), 1, 0};

/* Rewrites the ports, and updates the checksum of the TCP or UDP header at `transport`. Returns zero on success. */
INLINE long rewrite_transport(struct __sk_buff *skb, const struct decision *decision, const struct patch *patch,
                              u32 transport)
{
    int is_tcp = decision->result.protocol == IPPROTO_TCP;
    /* A service flow keeps the client's port, for which it has zero. Only the other port is then stored. */
    u32 ports = decision->result.ports | patch->ports;
    u32 skipped = sizeof(be16) * is_negative((u64)(ports & SOURCE_PORT) - 1);
    ports >>= 8 * skipped;
    u32 checksum = transport + (is_tcp ? TCP_CHECKSUM_OFFSET : UDP_CHECKSUM_OFFSET);
    u64 flags = is_tcp ? 0 : BPF_F_MARK_MANGLED_0;
    long failed = bpf_skb_store_bytes(skb, transport + skipped, &ports, ports & DESTINATION_PORT ? 4 : 2, 0);
    failed |= bpf_l4_csum_replace(skb, checksum, 0, decision->address_csum_delta + patch->address_csum_delta,
                                  flags | BPF_F_PSEUDO_HDR);
    failed |= bpf_l4_csum_replace(skb, checksum, 0, decision->port_csum_delta + patch->port_csum_delta, flags);
    return failed;
}

/* A word of a packet's address after a flow. The flow of a published port keeps the client's address, for which both
 * its sides have zero. */
INLINE u32 new_address(u32 old, const struct decision *decision, const struct patch *patch, int end, int word)
{
    return old ^ decision->matched.addresses[end][word] ^ decision->result.addresses[end][word] ^
           patch->addresses[end][word];
}

/* Returns zero on success. The checksum of IPv4 is updated as in RFC 1624, equation 3. */
INLINE long rewrite(struct __sk_buff *skb, const struct decision *decision, const struct patch *patch)
{
    const struct fields *result = &decision->result;
    struct frame frame = {};
    u32 hops = decision->flags & FLAG_DECREMENT_TTL ? 1 : 0;
    u32 transport;
    long failed;
    if (result->is_v6) {
        failed = bpf_skb_load_bytes(skb, 2 * ETH_ALEN, &frame.ethertype, sizeof frame.ethertype + IPV6_HLEN);
        transport = ETH_HLEN + IPV6_HLEN + (frame.v6.protocol == IPPROTO_HOPOPTS ? JUMBO_HEADER_LEN : 0);
        frame.v6.version = IPV6_VERSION | result->dscp >> 2;
        frame.v6.class = result->dscp << 6 | (frame.v6.class & 0x3f);
        frame.v6.ttl -= hops;
        for (int word = 0; word < 4; word++) {
            frame.v6.source[word] = new_address(frame.v6.source[word], decision, patch, SOURCE, word);
            frame.v6.destination[word] = new_address(frame.v6.destination[word], decision, patch, DESTINATION, word);
        }
    } else {
        transport = ETH_HLEN + IPV4_HLEN;
        failed = bpf_skb_load_bytes(skb, 2 * ETH_ALEN, &frame.ethertype, sizeof frame.ethertype + IPV4_HLEN);
        u8 class = result->dscp << 2 | (frame.v4.class & INET_ECN_MASK);
        u32 sum = (u16)~frame.v4.checksum + decision->address_csum_delta + patch->address_csum_delta +
                  (u16) ~(frame.v4.class << 8) + (class << 8) + (u16)~hops;
        frame.v4.class = class;
        frame.v4.ttl -= hops;
        frame.v4.checksum = ~fold(sum);
        frame.v4.source = new_address(frame.v4.source, decision, patch, SOURCE, 0);
        frame.v4.destination = new_address(frame.v4.destination, decision, patch, DESTINATION, 0);
    }
    for (int word = 0; word < 3; word++) {
        frame.macs[2 * word] = result->macs[word];
        frame.macs[2 * word + 1] = result->macs[word] >> 16;
    }
    if (result->is_v6) {
        failed |= bpf_skb_store_bytes(skb, 0, frame.macs, ETH_HLEN, 0);
        /* A card's sum of the packet (CHECKSUM_COMPLETE) changes with an IPv6 header, which has no checksum to make up
         * for that. */
        failed |= bpf_skb_store_bytes(skb, ETH_HLEN, &frame.v6, IPV6_HLEN, BPF_F_RECOMPUTE_CSUM);
    } else {
        failed |= bpf_skb_store_bytes(skb, 0, frame.macs, ETH_HLEN + IPV4_HLEN, 0);
    }
    if (decision->flags & FLAG_NAT)
        failed |= rewrite_transport(skb, decision, patch, transport);
    return failed;
}
