//! Keeps the MAC address translation on the parents of ipvlan networks up to date.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::hash::fnv1a;
use config::ParentKind;
use dataplane::device::ipvlan::{self, Station};
use dataplane::device::netlink::{self, Netlink};
use dataplane::ids::MacAddr;
use dataplane::wire::ipv6::link_local;
use ipnet::IpNet;
use model::{Model, Network};
use pipelines::tables::trunk::Tagging;

/// The translations of one instance.
#[derive(Debug)]
pub(super) struct Translations {
    /// The handle of its tc filters. It is even, and those of offload are odd.
    handle: u32,
    /// The directory with an empty file for each parent that has them, named like the device.
    records: PathBuf,
    /// By parent; `None` until those of an earlier process have been looked for.
    applied: Option<BTreeMap<String, Translation>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Translation {
    /// The index and the MAC address of the parent, if it exists.
    device: Option<(u32, MacAddr)>,
    stations: Vec<Station>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Program(#[from] ipvlan::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Record(#[from] io::Error),
}

impl Translations {
    pub(super) fn new(instance: &str, state: &Path) -> Self {
        let handle = u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default() << 2 | 2;
        Self { handle, records: state.join("ipvlan"), applied: None }
    }

    pub(super) fn follow(&mut self, model: &Model) {
        let mut wanted = wanted(model);
        let before = self.applied.take();
        if before.as_ref().is_none_or(|before| !before.keys().eq(wanted.keys())) {
            self.remove_others(&wanted);
        }
        for (parent, translation) in &mut wanted {
            let before = before.as_ref().and_then(|before| before.get(parent));
            if let Err(error) = self.apply(parent, translation, before) {
                tracing::error!(parent, %error, "ipvlan endpoints send with their own MAC addresses");
            }
        }
        self.applied = Some(wanted);
    }

    fn apply(
        &self,
        parent: &str,
        translation: &mut Translation,
        before: Option<&Translation>,
    ) -> Result<(), Error> {
        let mut netlink = Netlink::open()?;
        let Some(link) = netlink.link(parent)? else { return Ok(()) };
        translation.device = Some((link.index, link.mac));
        if before != Some(translation) {
            fs::create_dir_all(&self.records)?;
            fs::write(self.records.join(parent), "")?;
            ipvlan::attach(&mut netlink, &link, self.handle, &translation.stations)?;
        }
        Ok(())
    }

    fn remove_others(&self, wanted: &BTreeMap<String, Translation>) {
        for record in fs::read_dir(&self.records).into_iter().flatten().flatten() {
            let parent = record.file_name().to_string_lossy().into_owned();
            let remove = || -> Result<(), Error> {
                let mut netlink = Netlink::open()?;
                if let Some(link) = netlink.link(&parent)? {
                    netlink.remove_classifiers(link.index, self.handle)?;
                }
                Ok(fs::remove_file(record.path())?)
            };
            if !wanted.contains_key(&parent)
                && let Err(error) = remove()
            {
                tracing::warn!(parent, %error, "cannot remove the tc filters of ipvlan");
            }
        }
    }
}

fn wanted(model: &Model) -> BTreeMap<String, Translation> {
    let mut wanted = BTreeMap::<_, Translation>::new();
    for network in model.networks.values() {
        let parent = network.spec.parent.as_ref().filter(|own| own.kind == ParentKind::Ipvlan);
        if let Some(uplink) = parent.and_then(|parent| model.uplinks.get(&parent.device)) {
            let all = stations(model, network, uplink.trunk.tagging(network.id));
            wanted.entry(uplink.device.clone()).or_default().stations.extend(all);
        }
    }
    wanted
}

/// A network's gateway and endpoints.
fn stations(model: &Model, network: &Network, tagging: Option<Tagging>) -> Vec<Station> {
    let vlan = network.vlan.filter(|vid| tagging == Some(Tagging::Tagged(*vid)));
    let station = |mac, mut addresses: Vec<IpAddr>| {
        addresses.push(link_local(mac).into());
        Station { vlan, mac, addresses }
    };
    let gateways = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway);
    let endpoints = model.endpoints_of(&network.spec.name);
    let endpoints =
        endpoints.map(|own| station(own.mac, own.addresses.iter().map(IpNet::addr).collect()));
    endpoints.chain([station(network.gateway_mac, gateways.collect())]).collect()
}
