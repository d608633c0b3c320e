//! Serves virtual machines on the control thread: answers the frames that workers punt for them,
//! and runs their timers.

mod addressing;
mod learning;
mod migration;

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::pipeline::Egress;
use model::objects::{Endpoint, Model, Network};
use model::{Guest, GuestState};
use pipelines::tables::{Features, Port, Role};
use protocols::guest::notice::Notice;
use protocols::guest::validation::Validator;
use protocols::guest::{Event, Message};
use protocols::snooping::Outgoing;
use switch::SwitchError;

use crate::Daemon;
use crate::reconcile::ObjectMap;

/// Each change of a guest's state takes a plan and a write to disk, so a guest gets two a second,
/// after a burst of ten.
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);
const CHANGE_BURST: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct GuestTimers {
    /// When each guest's location is next sent to other hosts, by its name.
    next_notices: HashMap<String, Instant>,
    /// For the guests and remotes that have been on other hosts, by network and MAC address.
    arrivals: HashMap<(SegmentId, MacAddr), migration::Arrivals>,
    next_advertisements: Option<Instant>,
    /// Until when each guest has used up its rate of changes, by its network's host stack and its
    /// MAC address.
    busy_until: HashMap<(PortId, MacAddr), Instant>,
    /// For each network that learns its guests' addresses, by the port of its host stack.
    validators: HashMap<PortId, Validator>,
    /// By the guest's name.
    unanswered: HashMap<String, addressing::Unanswered>,
    /// The key of this process's source address in notices.
    sender: RandomState,
}

/// A guest with its endpoint and its network, as of one model.
struct Attachment {
    guest: Guest,
    endpoint: Arc<Endpoint>,
    network: Arc<Network>,
}

impl Attachment {
    fn named(model: &Model, name: &str) -> Option<Self> {
        let endpoint = Arc::clone(model.endpoints.get(name)?);
        let network = Arc::clone(model.networks.get(&endpoint.spec.network)?);
        Some(Self { guest: model.guest(name)?.clone(), endpoint, network })
    }

    fn name(&self) -> &str {
        &self.endpoint.spec.name
    }
}

impl Daemon {
    /// When [`Daemon::serve_guests`] has to be called even if no frame arrives.
    pub fn next_guest_timer(&self) -> Option<Instant> {
        let validators = self.guests.validators.values().filter_map(Validator::next_timer);
        self.guests.next_notices.values().copied().chain(validators).min()
    }

    /// Handles the frames of guests and the notices of other hosts, and sends the notices that are
    /// due.
    pub fn serve_guests(&mut self) -> Result<(), SwitchError> {
        for event in self.local.switch.plane.take_guest_events() {
            match &event.message {
                Message::Notice(probe @ Notice::LoopProbe { .. }) => {
                    self.local.switch.receive_loop_probe(event.from, probe)?;
                }
                Message::Notice(
                    notice @ (Notice::Keepalive
                    | Notice::KeepaliveReply
                    | Notice::RekeyRequest
                    | Notice::MtuProbe(_)
                    | Notice::MtuProbeReply(_)
                    | Notice::Role { .. }),
                ) => {
                    if let Some(peer) = self.local.switch.receive_tunnel_notice(&event, notice)? {
                        self.local.keys.thread.rekey(peer);
                    }
                }
                Message::Notice(notice @ (Notice::HealthQuery(_) | Notice::HealthReply(_))) => {
                    self.local.switch.receive_health_notice(&event, notice)?;
                }
                Message::Notice(Notice::Failover(notice)) => {
                    self.on_failover_notice(&event, notice)?
                }
                Message::Notice(notice @ Notice::Drain { .. }) => {
                    self.local.switch.receive_tunnel_notice(&event, notice)?;
                    self.cluster.state.avoid_unreachable(&mut self.local, Instant::now());
                }
                Message::Notice(notice) => _ = self.on_notice(&event, notice),
                Message::Discovery(message) if event.subject != event.from => {
                    if let Some(network) = self.network_at(event.subject) {
                        self.on_discovery(&network, &event, message);
                    }
                }
                _ => _ = self.on_guest_frame(event),
            }
        }
        self.run_validators();
        self.send_due_notices();
        // Last, so that a slow disk does not delay a move.
        self.local.store_guest_states();
        Ok(())
    }

    /// Ends expired leases, and repeats router advertisements. Call it about once a second.
    pub fn maintain_guests(&mut self) {
        let now = Instant::now();
        self.guests.busy_until.retain(|_, until| *until > now);
        let is_advertising = self.guests.next_advertisements.is_none_or(|due| due <= now);
        if is_advertising {
            self.guests.next_advertisements = Some(now + protocols::guest::router::INTERVAL);
        }
        let model = self.local.model().clone();
        let key_of =
            |guest: &Guest| Some((model.networks.get(&guest.config.network)?.id, guest.mac));
        let guests = HashSet::<_>::from_iter(model.guests().filter_map(key_of));
        self.guests
            .arrivals
            .retain(|key, _| guests.contains(key) || model.remotes.contains_key(key));
        self.guests.unanswered.retain(|name, requests| {
            requests.is_recent(now) && model.guest(name).is_some_and(|guest| guest.uses_lan_dhcp)
        });
        self.guests.validators.retain(|host, _| {
            let mut networks = model.networks.values();
            networks.any(|network| network.host == *host && model.learns_guest_addresses(network))
        });
        for attachment in
            model.guests().filter_map(|guest| Attachment::named(&model, &guest.config.name))
        {
            self.expire_lease(&attachment);
            self.begin_notices(&attachment);
            if is_advertising && self.is_attached(&attachment) {
                self.advertise_router(&attachment);
            }
        }
        self.local.store_guest_states();
    }

    fn on_guest_frame(&mut self, event: Event) -> Option<()> {
        let mut attachment = self.guest_at(event.subject)?;
        if event.from != event.subject {
            let Message::Dhcp(reply) = event.message else { return None };
            return self.deliver_lan_reply(&attachment, reply);
        }
        if event.source != attachment.guest.mac {
            return None;
        }
        if attachment.guest.is_standby || matches!(event.message, Message::Rarp) {
            self.on_arrival(&attachment)?;
            attachment = self.guest_at(event.subject)?;
        } else if let (Some(source), Message::Other | Message::Discovery(_)) =
            (event.ipv6_source, &event.message)
            && self.local.model().learns_guest_addresses(&attachment.network)
        {
            self.on_unknown_source(&attachment, source);
        }
        self.answer_request(&attachment, event.message)
    }

    fn guest_at(&self, port: PortId) -> Option<Attachment> {
        Attachment::named(self.local.model(), self.local.switch.ports.port(port)?.name())
    }

    fn is_attached(&self, attachment: &Attachment) -> bool {
        self.local.switch.ports.port(attachment.endpoint.id).is_some_and(|port| port.has_carrier())
    }

    fn state_of(&self, attachment: &Attachment) -> GuestState {
        self.local.guest_state(&attachment.network.spec.name, attachment.guest.mac)
    }

    /// Applies a guest's new state together with `objects`. `None` if that fails, or if the guest
    /// is above its rate of changes.
    fn change_guest_state(
        &mut self,
        network: &Network,
        mac: MacAddr,
        state: GuestState,
        objects: ObjectMap,
    ) -> Option<()> {
        let now = Instant::now();
        let busy_until = self.guests.busy_until.entry((network.host, mac)).or_insert(now);
        if *busy_until > now + CHANGE_INTERVAL * CHANGE_BURST {
            return None;
        }
        *busy_until = now.max(*busy_until) + CHANGE_INTERVAL;
        let network = &*network.spec.name;
        let result =
            self.local.set_guest_state(&mut self.cluster.state, (network, mac), state, objects);
        result
            .inspect_err(|error| tracing::warn!(network, %mac, %error, "cannot update a guest"))
            .ok()
    }

    fn send_to_guest(&self, attachment: &Attachment, frame: Vec<u8>) {
        let to = Some(Egress { port: attachment.endpoint.id, segment: attachment.network.id });
        self.local.switch.plane.send_from_host_stack(vec![Outgoing {
            host: attachment.network.host,
            to,
            frame: frame.into(),
        }]);
    }

    fn send_to_lan(&self, network: &Network, frame: &[u8]) {
        self.send_to_members(network, frame, |_, port| leads_to_router(port));
    }

    fn send_to_hosts(&self, network: &Network, frame: &[u8]) {
        self.send_to_members(network, frame, |_, port| {
            is_card(port) || matches!(port.role, Role::Tunnel(_))
        });
    }

    fn send_notice(&self, network: &Network, notice: &Notice) {
        self.send_to_hosts(network, &notice.frame(self.guests.sender.hash_one(network.id)));
    }

    fn send_to_members(
        &self,
        network: &Network,
        frame: &[u8],
        is_selected: impl Fn(PortId, &Port) -> bool,
    ) {
        let tables = self.local.switch.plane.tables();
        let members = tables.segment(network.id).into_iter().flat_map(|row| row.members.iter());
        let frames =
            members.filter(|port| is_selected(**port, tables.port(**port))).map(|port| Outgoing {
                host: network.host,
                to: Some(Egress { port: *port, segment: network.id }),
                frame: frame.into(),
            });
        self.local.switch.plane.send_from_host_stack(frames.collect());
    }
}

fn is_card(port: &Port) -> bool {
    port.features.has(Features::CARD) && !port.features.has(Features::BLOCKED)
}

/// Whether a port's router advertisements count: it is a card, or a trusted DHCP server without
/// anti-spoofing.
fn leads_to_router(port: &Port) -> bool {
    is_card(port) || port.features.has(Features::TRUSTED_DHCP) && port.identity.is_none()
}
