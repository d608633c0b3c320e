//! Learns the IPv6 addresses that guests form on a LAN, with one [`Validator`] for each network.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Instant;

use dataplane::ids::{MacAddr, PortId};
use dataplane::wire::ipv6::link_local;
use model::objects::Network;
use pipelines::bridge::multicast::SNOOPING_MAC;
use pipelines::drops::SPOOFED_IP;
use protocols::guest::discovery::{Discovery, probe};
use protocols::guest::validation::{Action, Validator};
use protocols::guest::{Event, router};

use super::{Attachment, leads_to_router};
use crate::Daemon;

/// Linux keeps as many on one device. The oldest gives way, and is learned again when it is used.
const MAX_ADDRESSES: usize = 16;

impl Daemon {
    /// Handles the copy of a message that a port has flooded in `network`.
    pub(super) fn on_discovery(&mut self, network: &Network, event: &Event, message: &Discovery) {
        let now = Instant::now();
        let is_from_lan = leads_to_router(self.local.switch.plane.tables().port(event.from));
        match *message {
            Discovery::Prefixes(ref prefixes) if is_from_lan => {
                for (prefix, lifetime) in prefixes {
                    self.validator(network).on_prefix(*prefix, *lifetime, now);
                }
            }
            Discovery::Probe(address) | Discovery::Advertisement(address) if is_from_lan => {
                self.validator(network).on_lan_claim(address, now);
            }
            Discovery::Advertisement(address) => {
                self.validator(network).on_defence(event.source, address);
            }
            _ => {}
        }
        let Discovery::Probe(address) = *message else { return };
        let sender = self.guest_at(event.from);
        match (self.guest_with_address(network, address), sender) {
            (Some(owner), sender) if sender.as_ref().is_none_or(|it| it.guest.mac != owner) => {
                self.validator(network).on_challenge(owner, address, now);
            }
            (_, Some(sender)) => _ = self.claim(&sender, address),
            _ => {}
        }
    }

    /// Handles a guest's packet whose source anti-spoofing does not know.
    pub(super) fn on_unknown_source(&mut self, attachment: &Attachment, address: Ipv6Addr) {
        // The packet may have been punted just before its address was learned.
        let is_known = attachment.guest.learned_addresses.contains(&address);
        if !is_known && !self.claim(attachment, address) {
            self.local.switch.ports.count_drop(attachment.endpoint.id, SPOOFED_IP);
        }
    }

    /// Sends the probes that are due, and applies the results of those that are over.
    pub(super) fn run_validators(&mut self) {
        let now = Instant::now();
        let mut actions = Vec::new();
        for (host, validator) in &mut self.guests.validators {
            actions.extend(validator.poll(now).into_iter().map(|action| (*host, action)));
        }
        for (host, (mac, action)) in actions {
            self.apply_action(host, mac, action);
        }
    }

    fn apply_action(&mut self, host: PortId, mac: MacAddr, action: Action) -> Option<()> {
        let network = self.network_at(host)?;
        let model = self.local.model();
        let guest = model.guest_with_mac(&network.spec.name, mac)?;
        let attachment = Attachment::named(model, &guest.config.name)?;
        let mut state = self.state_of(&attachment);
        let addresses = &mut state.learned_addresses;
        match action {
            Action::SolicitRouters => self.send_to_lan(&network, &router::solicitation(mac)),
            Action::ProbeLan(address) => self.send_to_lan(&network, &probe(mac, address)),
            Action::ProbeGuest(address) => {
                self.send_to_guest(&attachment, probe(SNOOPING_MAC, address));
            }
            Action::Bind(address) if self.is_unused(&network, address) => {
                addresses.push(address);
                addresses.drain(..addresses.len().saturating_sub(MAX_ADDRESSES));
            }
            Action::Unbind(address) => addresses.retain(|other| *other != address),
            _ => {}
        }
        if state == self.state_of(&attachment) {
            return Some(());
        }
        self.change_guest_state(&network, mac, state, self.local.objects().clone())
    }

    /// Returns whether the guest may get the address in a moment.
    fn claim(&mut self, Attachment { guest, network, .. }: &Attachment, address: Ipv6Addr) -> bool {
        self.is_unused(network, address)
            && self.validator(network).on_claim(guest.mac, address, Instant::now())
    }

    /// Whether no endpoint, VIP or gateway of the network has an address, and none is reserved.
    fn is_unused(&self, network: &Network, address: Ipv6Addr) -> bool {
        let model = self.local.model();
        let ip = IpAddr::V6(address);
        let mut members = model.members_of(network.id);
        !members.any(|member| member.addresses().any(|other| other == ip))
            && model.services_of(network.id).all(|service| !service.vips.contains(&ip))
            && network.spec.subnets.iter().all(|subnet| subnet.gateway != Some(ip))
            && network.spec.reservation(ip).is_none()
            && address != link_local(network.gateway_mac)
    }

    fn guest_with_address(&self, network: &Network, address: Ipv6Addr) -> Option<MacAddr> {
        let guests = self.local.model().guests();
        let mut guests = guests.filter(|guest| guest.config.network == network.spec.name);
        guests.find(|guest| guest.learned_addresses.contains(&address)).map(|guest| guest.mac)
    }

    /// The network whose host stack has this port.
    pub(crate) fn network_at(&self, host: PortId) -> Option<Arc<Network>> {
        self.local.model().networks.values().find(|network| network.host == host).cloned()
    }

    fn validator(&mut self, network: &Network) -> &mut Validator {
        self.guests.validators.entry(network.host).or_default()
    }
}
