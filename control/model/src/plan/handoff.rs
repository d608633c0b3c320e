//! Exports and imports an inventory's ID assignments at a hot restart.

use dataplane::ids::{PortId, SegmentId};

use crate::id_table::{IdTable, Owner};
use crate::objects::Model;
use crate::{Ids, Inventory};

impl Inventory {
    /// Exports the port and segment ID assignments for the new process in a hot restart.
    pub fn export_ids(&self) -> IdTable {
        let segments = segment_owners(&self.model).map(|(owner, id)| (owner.to_string(), id.0));
        let ports = port_owners(&self.model).map(|(owner, id)| (owner.to_string(), id.0));
        self.ids.export(segments.collect(), ports.collect())
    }

    /// Imports the previous process's ID assignments, which apply until
    /// [`forget_owners`](Self::forget_owners).
    pub fn with_ids(mut self, table: IdTable) -> Self {
        self.ids = Ids::import(table);
        self
    }

    /// Drops the imported assignments, so that later objects get new IDs.
    pub fn forget_owners(&mut self) {
        self.ids.clear_inherited();
    }
}

pub(super) fn segment_owners(model: &Model) -> impl Iterator<Item = (Owner<'_>, SegmentId)> {
    let non_lan_networks = model.networks.values().filter(|network| !network.spec.is_on_lan());
    let uplink_segments = model.uplinks.values().flat_map(|uplink| {
        uplink.trunk.segments().map(|(id, tagging)| (Owner::Vlan(&uplink.device, tagging), id))
    });
    non_lan_networks
        .map(|network| (Owner::of_network_segment(&network.spec), network.id))
        .chain(uplink_segments)
}

pub(super) fn port_owners(model: &Model) -> impl Iterator<Item = (Owner<'_>, PortId)> {
    let networks = model.networks.iter().map(|(name, n)| (Owner::Gateway(name), n.host));
    let endpoints = model.endpoints.iter().map(|(name, e)| (Owner::Endpoint(name), e.id));
    let uplinks = model.uplinks.iter().map(|(device, u)| (Owner::Uplink(device), u.id));
    let peers = model.peers.iter().map(|(name, peer)| (Owner::Peer(name), peer.id));
    let underlay = model.underlay.iter().map(|u| (Owner::Underlay(&u.spec.device), u.id));
    networks.chain(endpoints).chain(uplinks).chain(peers).chain(underlay)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{plan, port};

    const CONFIG: &str = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
        [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
        [[network]]\nname = \"gone\"\ndriver = \"bridge\"\n\
        [[network]]\nname = \"web\"\ndriver = \"overlay\"\n\
        [[network]]\nname = \"ten\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\n\
        [[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\ntrunk = [10, 20]\nnative = 1\n";

    /// Plans and applies the configuration `objects`, with an in-memory endpoint for each name in
    /// `ports`.
    fn apply_config(inventory: &Inventory, objects: &str, ports: &[&str]) -> Inventory {
        let ports: String = ports.iter().map(|name| port("web", name, "")).collect();
        let mut plan = plan(inventory, &format!("{objects}{ports}"));
        plan.next.release(&plan.retired).unwrap();
        plan.next
    }

    /// Earlier additions and removals leave gaps in the IDs, which must be preserved.
    #[test]
    fn objects_keep_their_ids_across_a_hot_restart() {
        let old = apply_config(&Inventory::default(), CONFIG, &["x", "a"]);
        let toml = CONFIG.replace("[[network]]\nname = \"gone\"\ndriver = \"bridge\"\n", "");
        let old = apply_config(&old, &toml, &["a", "d"]);
        let id_table_json = serde_json::to_string(&old.export_ids()).unwrap();
        let next = Inventory::default().with_ids(serde_json::from_str(&id_table_json).unwrap());
        let mut next = apply_config(&next, &toml, &["a", "d"]);
        assert_eq!(next.objects(), old.objects());

        // Later objects get the same free IDs and generations as in the old process.
        next.forget_owners();
        let [old, next] = [old, next].map(|inventory| apply_config(&inventory, &toml, &["c"]));
        assert_eq!(next.objects(), old.objects());
    }
}
