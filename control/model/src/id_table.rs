//! The ID assignments passed to the new process in a hot restart. Objects must keep their IDs,
//! because tables in shared memory refer to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pipelines::tables::trunk::Tagging;
use serde::{Deserialize, Serialize};

use super::{Ids, Inventory, Model};

/// Numbers by their owners, as [`Owner`] calls these.
pub(crate) type Owners = BTreeMap<String, u16>;

/// All allocated IDs and their owners.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IdTable {
    pub(crate) segments: IdPoolState,
    pub(crate) ports: IdPoolState,
    /// How often each port number was given.
    pub(crate) generations: BTreeMap<u16, u16>,
}

/// The allocator state for one kind of ID.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct IdPoolState {
    /// The lowest number that was never given.
    pub(crate) fresh: Option<u16>,
    pub(crate) free: BTreeSet<u16>,
    pub(crate) owners: Owners,
}

/// Whose a number is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Owner<'a> {
    /// The segment of a network that has no parent.
    Network(&'a str),
    /// The host stack's port in a network.
    Gateway(&'a str),
    Endpoint(&'a str),
    Uplink(&'a str),
    /// The segment of what looks so on a parent.
    Vlan(&'a str, Tagging),
    Underlay(&'a str),
    Peer(&'a str),
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => write!(f, "network {name}"),
            Self::Gateway(network) => write!(f, "gateway {network}"),
            Self::Endpoint(name) => write!(f, "endpoint {name}"),
            Self::Uplink(device) => write!(f, "uplink {device}"),
            Self::Vlan(device, Tagging::Tagged(vid)) => write!(f, "vlan {vid} {device}"),
            Self::Vlan(device, Tagging::Native(_)) => write!(f, "untagged {device}"),
            Self::Underlay(device) => write!(f, "underlay {device}"),
            Self::Peer(name) => write!(f, "peer {name}"),
        }
    }
}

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
    let alone = model.networks.values().filter(|network| network.spec.parent.is_none());
    let alone = alone.map(|network| (Owner::Network(&network.spec.name).to_string(), network.id.0));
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
