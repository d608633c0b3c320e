/* The symmetric flow hash of port/steering.rs. */
#include "tc.h"

/* Packet load intrinsics. They return host byte order, and end the program with 0 if the offset is outside the frame. */
u64 load_byte(struct skb *, u64 offset) asm("llvm.bpf.load.byte");
u64 load_half(struct skb *, u64 offset) asm("llvm.bpf.load.half");
u64 load_word(struct skb *, u64 offset) asm("llvm.bpf.load.word");

/* `ip` is the offset of the IP header. */
INLINE u32 flow_hash(struct skb *skb, u32 ip)
{
    u32 hash = 0, protocol = 0, ports = ip + 40;
    if (skb->protocol == ETHERTYPE_V4) {
        hash = load_word(skb, ip + 12) ^ load_word(skb, ip + 16);
        protocol = load_half(skb, ip + 6) & 0x3fff ? 0 : load_byte(skb, ip + 9);
        ports = ip + (load_byte(skb, ip) & 0x0f) * 4;
    } else if (skb->protocol == ETHERTYPE_V6) {
        for (u32 offset = 8; offset < 40; offset += 4)
            hash ^= load_word(skb, ip + offset);
        protocol = load_byte(skb, ip + 6);
    }
    if (protocol == TCP || protocol == UDP)
        hash ^= load_half(skb, ports) ^ load_half(skb, ports + 2);
    /* An odd constant near 2^32 divided by the golden ratio spreads inputs that differ in only a few bits. */
    return hash * 0x9e3779b1 >> 16;
}

SECTION("socket") int heddle_steer(struct skb *skb)
{
    return flow_hash(skb, ETHERNET);
}

SECTION("socket") int heddle_fanout(struct skb *skb)
{
    return flow_hash(skb, 0);
}
