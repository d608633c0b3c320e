//! The Linux bridges of networks with the key `bridge`.
//!
//! Such a bridge has the network's host port as one of its ports, and the gateway's MAC address.
//! `hostnet` gives it the gateway's IP addresses.

use std::collections::BTreeMap;

use config::GatewayMode;
use dataplane::ids::{MacAddr, Mtu};
use model::objects::{Model, Network};
use model::{Desired, PlanError};
use netdev::netlink::{self, Link, Netlink};

use crate::drift::restore_mac;

#[derive(Debug)]
pub(super) struct Bridges {
    alias: String,
    /// The configured bridges, by name; `None` until a previous process's bridges have been listed.
    applied: Option<BTreeMap<String, Bridge>>,
    /// Why bridges could not be set up, by name.
    pub(super) errors: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Eq)]
struct Bridge {
    mac: MacAddr,
    mtu: Mtu,
    /// The name of heddle's TAP that is a port of the bridge.
    tap_name: Option<String>,
    /// Whether the endpoints' packets for the gateway bypass the bridge, so that other programs'
    /// DNAT can return them to the network. Only unfiltered networks do that, because ebtables and
    /// `physdev` matches then miss those packets.
    has_bypass: bool,
}

impl Bridges {
    pub(super) fn new(instance: &str) -> Self {
        Self { alias: bridge_alias(instance), applied: None, errors: BTreeMap::new() }
    }

    pub(super) fn update(&mut self, model: &Model, has_link_events: bool) {
        let bridges = model.networks.values().filter_map(|network| {
            Some((network.spec.bridge()?.to_owned(), Bridge::of(network, model)))
        });
        let desired: BTreeMap<_, _> = bridges.collect();
        if self.applied.as_ref() == Some(&desired) && (desired.is_empty() || !has_link_events) {
            return;
        }
        if let Err(error) = self.apply(&desired) {
            tracing::warn!(%error, "cannot update the bridges of networks");
        }
        self.applied = Some(desired);
    }

    fn apply(&mut self, desired: &BTreeMap<String, Bridge>) -> Result<(), netlink::Error> {
        let mut netlink = Netlink::open()?;
        let mut own_links = netlink.links()?;
        own_links.retain(|link| link.alias.as_ref() == Some(&self.alias));
        for link in own_links.iter().filter(|link| !desired.contains_key(&link.name)) {
            netlink.delete(link.index)?;
        }
        let old_errors = std::mem::take(&mut self.errors);
        for (name, bridge) in desired {
            let old_link = own_links.iter().find(|link| link.name == *name).cloned();
            let link = old_link.map_or_else(|| self.create(&mut netlink, name), |it| Ok(Some(it)));
            let configure = |link: Link| bridge.configure(&mut netlink, &link);
            if let Err(error) = link.and_then(|link| link.map_or(Ok(()), configure)) {
                if !old_errors.contains_key(name) {
                    tracing::warn!(%error, "cannot set up the bridge of a network");
                }
                self.errors.insert(name.clone(), format!("the bridge does not work: {error}"));
            }
        }
        Ok(())
    }

    fn create(&self, netlink: &mut Netlink, name: &str) -> Result<Option<Link>, netlink::Error> {
        netlink.add_bridge(name)?;
        let Some(link) = netlink.link(name)? else { return Ok(None) };
        netlink.set_alias(link.index, &self.alias)?;
        Ok(Some(link))
    }
}

impl Bridge {
    fn of(network: &Network, model: &Model) -> Self {
        let tap_name =
            model.host_port(&network.spec.name).and_then(|port| match &port.spec.device {
                config::PortDevice::Tap { name, .. } => Some(name.clone()),
                _ => None,
            });
        let config = &network.spec;
        let has_bypass =
            [config.gateway_mode, config.gateway_mode6].contains(&GatewayMode::Unfiltered);
        Self { mac: network.gateway_mac, mtu: network.spec.mtu, tap_name, has_bypass }
    }

    fn configure(&self, netlink: &mut Netlink, link: &Link) -> Result<(), netlink::Error> {
        if link.mac != self.mac {
            restore_mac(netlink, link, self.mac)?;
        }
        if link.mtu != u32::from(self.mtu.bytes()) {
            netlink.set_mtu(link.index, self.mtu.bytes().into())?;
        }
        if !link.up {
            netlink.set_up(link.index)?;
        }
        let port = self.tap_name.as_ref().map(|name| netlink.link(name)).transpose()?.flatten();
        let Some(port) = port else { return Ok(()) };
        let is_new_port = port.master != Some(link.index);
        if is_new_port {
            netlink.set_master(port.index, Some(link.index))?;
        }
        if netlink.has_bridge_bypass(&port)? {
            if self.has_bypass && !is_new_port && link.mac == self.mac {
                return Ok(());
            }
            netlink.remove_bridge_bypass(&port)?;
        }
        if self.has_bypass
            && let Some(bridge) = netlink.link_at(link.index)?
        {
            netlink.add_bridge_bypass(&port, &bridge)?;
        }
        Ok(())
    }
}

/// An error for each new bridge whose name another device has.
pub(crate) fn bridge_name_conflicts(
    instance: &str,
    desired: &Desired,
    model: &Model,
) -> Vec<PlanError> {
    let find_conflict = |network: &config::NetworkConfig| {
        let old_bridge = model.networks.get(&network.name).and_then(|old| old.spec.bridge());
        let device = network.bridge().filter(|name| old_bridge != Some(name))?;
        let link = Netlink::open().and_then(|mut netlink| netlink.link(device)).ok()??;
        let network = network.name.clone();
        let device = device.to_owned();
        (link.alias != Some(bridge_alias(instance)))
            .then_some(PlanError::BridgeTaken { network, device })
    };
    desired.network_configs().filter_map(find_conflict).collect()
}

/// The `ifalias` that marks this instance's bridges. It contains a space, so it cannot equal the
/// alias of an endpoint's device.
fn bridge_alias(instance: &str) -> String {
    format!("{instance} bridge")
}
