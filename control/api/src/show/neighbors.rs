//! `show neighbors`: IP-to-MAC bindings in overlay networks, local and on peers. heddle answers ARP
//! and neighbour discovery from them.

use model::objects::Model;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The body of `/v1/neighbors`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// The bindings, sorted by network and address.
    pub neighbors: Vec<Neighbor>,
    /// Number of entries beyond the limit.
    pub omitted: usize,
}

/// An IP address and its owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Neighbor {
    /// The network's name.
    pub network: String,
    /// The IP address.
    pub address: String,
    /// The MAC address.
    pub mac: String,
    /// The local endpoint that has the address, or the peer that hosts the endpoint.
    pub port: String,
    /// Whether the endpoint is on another host.
    pub remote: bool,
}

impl View {
    /// Builds the view, with at most `limit` IP-to-MAC bindings.
    pub fn of(model: &Model, limit: usize) -> Self {
        let mut neighbors: Vec<_> = neighbor_rows(model).take(limit).collect();
        let omitted = neighbor_rows(model).count() - neighbors.len();
        neighbors.sort();
        Self { neighbors, omitted }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        Table::builder(&self.neighbors, "no neighbors: there is no overlay network")
            .left("network", |neighbor| &neighbor.network)
            .left("address", |neighbor| &neighbor.address)
            .left("mac", |neighbor| &neighbor.mac)
            .left("port", |neighbor| &neighbor.port)
            .left("location", |neighbor| if neighbor.remote { "peer" } else { "here" })
            .build()
            .text(self.omitted)
    }
}

fn neighbor_rows(model: &Model) -> impl Iterator<Item = Neighbor> + '_ {
    let is_overlay = |name| model.networks.get(name).is_some_and(|net| net.spec.overlay.is_some());
    let local = model.endpoints.values().filter(move |local| is_overlay(&local.spec.network));
    let local = local
        .map(|local| (&local.spec.network, &local.addresses, local.mac, &local.spec.name, false));
    let remotes = model.remotes.values();
    let remotes = remotes.map(|remote| {
        (&remote.spec.network, &remote.addresses, remote.mac, &remote.spec.peer, true)
    });
    local.chain(remotes).flat_map(|(network, addresses, mac, port, remote)| {
        addresses.iter().map(move |address| Neighbor {
            network: network.clone(),
            address: address.addr().to_string(),
            mac: mac.to_string(),
            port: port.clone(),
            remote,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use config::Configuration;
    use model::{Desired, Inventory};

    use super::*;

    #[test]
    fn neighbor_table_lists_the_local_endpoint_or_peer_of_each_overlay_address() {
        let text = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                    [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
                    [[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.0.9.0/24\"]\n\
                    [[network]]\nname = \"own\"\ndriver = \"bridge\"\nsubnets = [\"10.0.8.0/24\"]\n\
                    [[port]]\nnetwork = \"web\"\nname = \"p\"\nkind = \"memory\"\naddress = \"10.0.9.2\"\n\
                    [[port]]\nnetwork = \"own\"\nname = \"q\"\nkind = \"memory\"\n\
                    [[remote]]\nnetwork = \"web\"\npeer = \"b\"\naddress = \"10.0.9.70\"\n";
        let (desired, _) = Desired::of(&Configuration::parse(text, "test").unwrap(), &[]);
        let plan = Inventory::default().plan_all(&desired, Duration::ZERO).unwrap();
        let expected = "\
NETWORK  ADDRESS    MAC                PORT  LOCATION
web      10.0.9.2   02:42:0a:00:09:02  p     here
web      10.0.9.70  02:42:0a:00:09:46  b     peer
";
        assert_eq!(View::of(plan.next.objects(), 9).text(), expected);
        assert_eq!(View::of(plan.next.objects(), 1).omitted, 1);
    }
}
