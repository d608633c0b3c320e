/* The stable definitions of linux/bpf.h that the programs share. They are repeated here so that the objects depend only on
 * this directory and the compiler. */
#pragma once

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

enum { XDP_PASS = 2, XDP_DROP = 1, XDP_REDIRECT = 4 };

/* `data` to `data_end` covers only the first buffer of a multi-buffer frame. */
struct xdp_md {
    u32 data;
    u32 data_end;
    u32 data_meta;
    u32 ingress_ifindex;
    u32 rx_queue_index;
    u32 egress_ifindex;
};

enum { MAP_HASH = 1, MAP_ARRAY = 2, MAP_PROG_ARRAY = 3, MAP_PERCPU_ARRAY = 6, MAP_LRU_HASH = 9, MAP_XSKMAP = 17 };

/* BPF_F_NO_PREALLOC: entries of a hash map are allocated on insertion. */
enum { NO_PREALLOC = 1 };

enum { MMAPABLE = 1 << 10 };

/* A map definition in the section "maps", as the loader reads it. */
struct map {
    u32 type;
    u32 key_size;
    u32 value_size;
    u32 max_entries;
    u32 flags;
};

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

/* The value with which the loader replaces a placeholder. The verifier skips the code that it makes unreachable. */
#define LOADED(placeholder)                                        \
    ({                                                             \
        u64 value;                                                 \
        asm volatile("%0 = %1" : "=r"(value) : "i"(placeholder));  \
        value;                                                     \
    })

/* Helpers are called by their number. */
static void *(*const map_lookup)(const void *map, const void *key) = (void *)1;
static long (*const map_update)(const void *map, const void *key, const void *value, u64 flags) = (void *)2;
static long (*const map_delete)(const void *map, const void *key) = (void *)3;
static u64 (*const nanoseconds)(void) = (void *)5;
static long (*const adjust_head)(struct xdp_md *context, int bytes) = (void *)44;
static long (*const redirect_map)(const void *map, u64 key, u64 flags) = (void *)51;
