//! Test fixtures that inject cluster views and other hosts' records directly into a daemon.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::ipam::allocator::NetworkDefinition;
use cluster::raft::view::View;
use cluster::records::{EndpointRecord, Item, RemoteRecords};
use cluster::state::members::Member;
use cluster::{ClusterEvent, HostId, Liveness, Role};
use config::{CLUSTER_PORT, Fingerprint};
use model::objects::Model;
use serde_json::json;

use crate::testing::TestDaemon;

/// A test configuration with an underlay whose device does not exist, an overlay network and one
/// endpoint.
pub(super) const OVERLAY_TOML: &str = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.1\"\n\
                   [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 5000\n\
                   subnets = [\"10.9.0.0/24\"]\n\
                   [[port]]\nnetwork = \"far\"\nname = \"own\"\nkind = \"memory\"\n\
                   address = \"10.9.0.9/24\"\n";

impl TestDaemon {
    /// Starts a daemon as host 1 of a cluster whose members have the IDs in `hosts`.
    pub(super) fn member_of(hosts: &[u8], objects: &str) -> Self {
        let mut node = Self::new(objects);
        node.set_view(node.view(hosts));
        node
    }

    /// A cluster view with the members `host-N` at 192.0.2.N and protocol version 1. The daemon
    /// under test is the first of `hosts`.
    pub(super) fn view(&self, hosts: &[u8]) -> View {
        let member = |&number: &u8| {
            let (name, ip) = (format!("host-{number}"), IpAddr::from([192, 0, 2, number]));
            let is_local = number == hosts[0];
            let fingerprint =
                if is_local { self.daemon.fingerprint() } else { Fingerprint([number; 32]) };
            let (role, address, underlay) = (Role::Worker, (ip, CLUSTER_PORT).into(), vec![ip]);
            let member = Member { name, role, address, underlay, fingerprint, version: 1 };
            (HostId(number.into()), member)
        };
        View { members: hosts.iter().map(member).collect(), ..View::default() }
    }

    pub(super) fn set_view(&mut self, view: View) {
        self.daemon.apply_cluster_events([ClusterEvent::Cluster(view)]);
    }

    /// Applies an edited copy of the current cluster view.
    pub(super) fn edit_view(&mut self, edit: impl FnOnce(&mut View)) {
        let mut view = self.daemon.cluster_view().clone();
        edit(&mut view);
        self.set_view(view);
    }

    /// Replaces the cluster's networks. Each has a name, a VNI and a subnet.
    pub(super) fn set_networks(&mut self, networks: &[(&str, u32, &str)]) {
        self.edit_view(|view| view.networks = networks.iter().map(network_definition).collect());
    }

    pub(super) fn set_records(&mut self, host: u64, items: impl IntoIterator<Item = Item>) {
        let update = RemoteRecords { records: items.into_iter().collect(), ..Default::default() };
        self.daemon.apply_cluster_events([ClusterEvent::Said(HostId(host), update)]);
    }

    pub(super) fn set_liveness(&mut self, host: u64, liveness: Liveness) {
        self.daemon.apply_cluster_events([ClusterEvent::Liveness(HostId(host), liveness)]);
        // Ends the probes of a dead host's data path, which does not answer.
        while liveness == Liveness::Dead && !self.daemon.cluster.state.hosts.data_paths.is_empty() {
            self.daemon.cluster.probe_data_paths(&mut self.daemon.local);
        }
        self.daemon.cluster.apply_records(&mut self.daemon.local);
    }

    /// Recomputes which hosts load balancing avoids, with the clock advanced by `delay`.
    pub(super) fn avoid_unreachable(&mut self, delay: Duration) {
        self.daemon.cluster.state.avoid_unreachable(&mut self.daemon.local, Instant::now() + delay);
    }

    pub(super) fn model(&self) -> &Model {
        self.daemon.local.model()
    }
}

pub(super) fn network_definition(&(name, vni, subnet): &(&str, u32, &str)) -> NetworkDefinition {
    let (subnets, settings) = (vec![subnet.parse().unwrap()], json!({ "internal": true }));
    NetworkDefinition { name: name.to_owned(), vni, subnets, settings: settings.to_string() }
}

/// The record of an endpoint at 10.9.HIGH.LOW.
pub(super) fn endpoint(vni: u32, name: &str, [high, low]: [u8; 2], prefix_length: u8) -> Item {
    let addresses = vec![format!("10.9.{high}.{low}/{prefix_length}").parse().unwrap()];
    let (aliases, mac) =
        (vec![format!("also-{name}")], format!("02:42:0a:09:{high:02x}:{low:02x}"));
    Item::Endpoint(EndpointRecord { vni, name: name.to_owned(), aliases, addresses, mac })
}
