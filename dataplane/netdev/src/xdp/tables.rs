//! Updates the BPF maps of the rule-matching program while traffic flows.

use std::collections::BTreeMap;

use aya::maps::{Array, HashMap, Map, MapData, MapError};

use super::Cause;
use super::rule::CompiledRules;
use crate::bpf::Object;

pub(super) struct RuleMaps {
    rule_kinds: Array<MapData, u32>,
    macs: CachedHashMap<8, 4>,
    addresses: CachedHashMap<16, 12>,
    tunnels: CachedHashMap<24, 4>,
    ports: CachedHashMap<20, 256>,
}

impl RuleMaps {
    /// Takes the maps of a loaded object, including an earlier process's entries.
    pub(super) fn from_object(object: &mut Object) -> Result<Self, Cause> {
        Ok(Self {
            rule_kinds: take_map(object, "kinds")?,
            macs: CachedHashMap::from_object(object, "stations")?,
            addresses: CachedHashMap::from_object(object, "addresses")?,
            tunnels: CachedHashMap::from_object(object, "tunnels")?,
            ports: CachedHashMap::from_object(object, "ports")?,
        })
    }

    /// Makes the maps equal to `desired`. New entries are added before old ones are removed, so
    /// frames that match both rule sets are always redirected; the maps have twice the capacity for
    /// that. Addresses are added last and removed first, since the other lookups depend on them.
    pub(super) fn sync_to(&mut self, desired: &CompiledRules) -> Result<(), Cause> {
        self.macs.insert_changed(&desired.macs)?;
        self.tunnels.insert_changed(&desired.tunnels)?;
        self.ports.insert_changed(&desired.ports)?;
        self.addresses.insert_changed(&desired.addresses)?;
        self.rule_kinds.set(0, &desired.rule_kinds, 0)?;
        self.addresses.retain(&desired.addresses)?;
        self.ports.retain(&desired.ports)?;
        self.tunnels.retain(&desired.tunnels)?;
        self.macs.retain(&desired.macs)
    }
}

/// A BPF hash map and a copy of its entries.
struct CachedHashMap<const K: usize, const V: usize> {
    map: HashMap<MapData, [u8; K], [u8; V]>,
    entries: BTreeMap<[u8; K], [u8; V]>,
}

impl<const K: usize, const V: usize> CachedHashMap<K, V> {
    fn from_object(object: &mut Object, name: &str) -> Result<Self, Cause> {
        let map: HashMap<MapData, _, _> = take_map(object, name)?;
        let entries = map.iter().collect::<Result<_, MapError>>()?;
        Ok(Self { map, entries })
    }

    fn insert_changed(&mut self, desired: &BTreeMap<[u8; K], [u8; V]>) -> Result<(), Cause> {
        for (key, value) in desired {
            if self.entries.get(key) != Some(value) {
                self.map.insert(key, value, 0)?;
                self.entries.insert(*key, *value);
            }
        }
        Ok(())
    }

    fn retain(&mut self, desired: &BTreeMap<[u8; K], [u8; V]>) -> Result<(), Cause> {
        let stale_keys: Vec<_> =
            self.entries.keys().filter(|key| !desired.contains_key(*key)).copied().collect();
        for key in stale_keys {
            self.map.remove(&key)?;
            self.entries.remove(&key);
        }
        Ok(())
    }
}

pub(super) fn take_map<M>(object: &mut Object, name: &str) -> Result<M, Cause>
where
    M: TryFrom<Map, Error = MapError>,
{
    let map = object.maps.remove(name).ok_or(MapError::ElementNotFound)?;
    Ok(Map::from_map_data(MapData::from_fd(map)?)?.try_into()?)
}
