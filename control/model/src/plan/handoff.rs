//! Exports and imports an inventory's ID assignments at a hot restart.

use crate::id_table::{IdTable, Owner, Owners};
use crate::{Ids, Inventory, Model};

impl Inventory {
    /// The numbers of all that there is.
    pub fn register(&self) -> IdTable {
        self.ids.register(segments(&self.model), ports(&self.model))
    }

    /// The same with the numbers that objects had in the process before, until
    /// [`forget_owners`](Self::forget_owners).
    pub fn registered(mut self, register: IdTable) -> Self {
        self.ids = Ids::kept(register);
        self
    }

    /// Has numbers from now on as if nobody had been before.
    pub fn forget_owners(&mut self) {
        self.ids.forget_owners();
    }
}

fn segments(model: &Model) -> Owners {
    let alone = model.networks.values().filter(|network| !network.spec.is_on_lan());
    let alone = alone.map(|network| (Owner::of_segment(&network.spec).to_string(), network.id.0));
    let plugged = model.uplinks.values().flat_map(|uplink| {
        let owner = |tagging| Owner::Vlan(&uplink.device, tagging).to_string();
        uplink.trunk.segments().map(move |(segment, tagging)| (owner(tagging), segment.0))
    });
    alone.chain(plugged).collect()
}

fn ports(model: &Model) -> Owners {
    let networks = model.networks.iter().map(|(name, n)| (Owner::Gateway(name), n.host));
    let endpoints = model.endpoints.iter().map(|(name, e)| (Owner::Endpoint(name), e.id));
    let uplinks = model.uplinks.iter().map(|(device, u)| (Owner::Uplink(device), u.id));
    let peers = model.peers.iter().map(|(name, peer)| (Owner::Peer(name), peer.id));
    let underlay = model.underlay.iter().map(|u| (Owner::Underlay(&u.spec.device), u.id));
    let all = networks.chain(endpoints).chain(uplinks).chain(peers).chain(underlay);
    all.map(|(owner, port)| (owner.to_string(), port.0)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use config::Config;

    use super::*;
    use crate::Desired;

    const OBJECTS: &str = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
        [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
        [[network]]\nname = \"gone\"\ndriver = \"bridge\"\n\
        [[network]]\nname = \"web\"\ndriver = \"overlay\"\n\
        [[network]]\nname = \"ten\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\n\
        [[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\ntrunk = [10, 20]\nnative = 1\n";

    fn port(name: &str) -> String {
        format!("[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"memory\"\n")
    }

    fn follow(inventory: &Inventory, text: &str) -> Inventory {
        let (desired, _) = Desired::new(&Config::parse(text, "test").unwrap(), &[]);
        let mut plan = inventory.plan(&desired, Duration::ZERO).unwrap();
        plan.next.release(&plan.retired).unwrap();
        plan.next
    }

    /// Whatever has come and gone before.
    #[test]
    fn the_same_objects_have_the_same_numbers_in_the_next_process() {
        let objects = OBJECTS.to_owned();
        let old = follow(&Inventory::default(), &(objects.clone() + &port("x") + &port("a")));
        let objects = objects.replace("[[network]]\nname = \"gone\"\ndriver = \"bridge\"\n", "");
        let old = follow(&old, &(objects.clone() + &port("a") + &port("d")));
        let text = serde_json::to_string(&old.register()).unwrap();
        let next = Inventory::default().registered(serde_json::from_str(&text).unwrap());
        let mut next = follow(&next, &(objects.clone() + &port("a") + &port("d")));
        assert_eq!(next.model(), old.model());

        // What comes later gets numbers that nobody has, and their next generations.
        next.forget_owners();
        let [old, next] = [old, next].map(|one| follow(&one, &(objects.clone() + &port("c"))));
        assert_eq!(next.model(), old.model());
    }
}
