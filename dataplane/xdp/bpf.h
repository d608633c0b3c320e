/* The stable definitions of linux/bpf.h that the programs use, under the kernel's names. They are repeated here so that
 * the objects depend only on this directory and the compiler. */
#pragma once
#include "layout.h"

#define SEC(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

#define bpf_htons(value) ((u16)__builtin_bswap16(value))
#define bpf_ntohs(value) ((u16)__builtin_bswap16(value))
#define bpf_htonl(value) ((u32)__builtin_bswap32(value))
#define bpf_ntohl(value) ((u32)__builtin_bswap32(value))

/* Hides a variable's value from the compiler, which then keeps the checks and masks that follow. */
#define barrier_var(variable) asm volatile("" : "+r"(variable))

/* Keeps an object in memory. A program has only 512 bytes of stack. An object shares its space with those that are not
 * in use at the time, whereas its fields as spilled registers would not. */
#define barrier_data(pointer) asm volatile("" : : "r"(pointer) : "memory")

/* The value with which the loader replaces a placeholder. The verifier skips the code that it makes unreachable. */
#define LOADED(placeholder)                                       \
    ({                                                            \
        u64 value;                                                \
        asm volatile("%0 = %1" : "=r"(value) : "i"(placeholder)); \
        value;                                                    \
    })

#define NSEC_PER_SEC 1000000000ull

enum {
    BPF_MAP_TYPE_HASH = 1,
    BPF_MAP_TYPE_ARRAY = 2,
    BPF_MAP_TYPE_PROG_ARRAY = 3,
    BPF_MAP_TYPE_PERCPU_ARRAY = 6,
    BPF_MAP_TYPE_LRU_HASH = 9,
    BPF_MAP_TYPE_XSKMAP = 17,
    BPF_MAP_TYPE_SOCKHASH = 18,
    BPF_MAP_TYPE_RINGBUF = 27,
};

enum { BPF_F_NO_PREALLOC = 1, BPF_F_MMAPABLE = 1 << 10 };

/* A map definition in the section "maps", as the loader reads it. */
struct bpf_map_def {
    u32 type;
    u32 key_size;
    u32 value_size;
    u32 max_entries;
    u32 map_flags;
};

enum { XDP_DROP = 1, XDP_PASS = 2, XDP_REDIRECT = 4 };

/* `data` to `data_end` covers only the first buffer of a multi-buffer frame. */
struct xdp_md {
    u32 data;
    u32 data_end;
    u32 data_meta;
    u32 ingress_ifindex;
    u32 rx_queue_index;
    u32 egress_ifindex;
};

enum { BPF_ANY = 0, BPF_NOEXIST = 1, BPF_RB_NO_WAKEUP = 1 };

/* Helpers are called by their number. Those for an skb are in `tc.h`. */
static void *(*const bpf_map_lookup_elem)(const void *map, const void *key) = (void *)1;
static long (*const bpf_map_update_elem)(const void *map, const void *key, const void *value, u64 flags) = (void *)2;
static long (*const bpf_map_delete_elem)(const void *map, const void *key) = (void *)3;
static u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static long (*const bpf_xdp_adjust_head)(struct xdp_md *, int bytes) = (void *)44;
static long (*const bpf_redirect_map)(const void *map, u64 key, u64 flags) = (void *)51;
static long (*const bpf_probe_read_kernel)(void *to, u32 length, const void *from) = (void *)113;
static u64 (*const bpf_jiffies64)(void) = (void *)118;
static long (*const bpf_ringbuf_output)(const void *ring, const void *data, u64 size, u64 flags) = (void *)130;
static u64 (*const bpf_ktime_get_coarse_ns)(void) = (void *)160;
static u64 (*const bpf_xdp_get_buff_len)(struct xdp_md *) = (void *)188;
static long (*const bpf_xdp_load_bytes)(struct xdp_md *, u32 offset, void *to, u32 length) = (void *)189;
