/* The side of a parent on which each MAC address was last seen, in each VLAN. The control thread keeps the map and
 * heddle's FDB equal, and so ages the entries (`dataplane/netdev/src/macvlan/locations.rs`). */
#pragma once
#include "generated/location_map.h"
#include "tc.h"

/* The loader supplies the map. */
SEC("maps")
struct bpf_map_def locations = {BPF_MAP_TYPE_LRU_HASH, sizeof(struct station), sizeof(struct sighting), 1, 0};

INLINE struct station station_of(const u8 mac[ETH_ALEN], u16 vlan)
{
    struct station station = {.vlan = vlan};
    __builtin_memcpy(station.mac, mac, ETH_ALEN);
    return station;
}

/* Records a frame's source. CPUs can mix their stores, but only while an address is on both sides at once. */
INLINE void learn(const u8 mac[ETH_ALEN], u16 vlan, u16 side, u16 bypasses_workers)
{
    struct station station = station_of(mac, vlan);
    struct sighting new = {.side = side, .bypasses_workers = bypasses_workers, .jiffies = bpf_jiffies64()};
    struct sighting *old = bpf_map_lookup_elem(&locations, &station);
    if (!old)
        bpf_map_update_elem(&locations, &station, &new, BPF_ANY);
    else if (old->side != side || old->jiffies != new.jiffies)
        *old = new;
}

/* The side of a destination. An unknown one gets an entry, which the control thread completes from the FDB. */
INLINE u16 locate(const u8 mac[ETH_ALEN], u16 vlan)
{
    struct station station = station_of(mac, vlan);
    struct sighting unknown = {.side = SIDE_UNKNOWN};
    struct sighting *known = bpf_map_lookup_elem(&locations, &station);
    if (known)
        return known->side;
    bpf_map_update_elem(&locations, &station, &unknown, BPF_NOEXIST);
    return SIDE_UNKNOWN;
}
