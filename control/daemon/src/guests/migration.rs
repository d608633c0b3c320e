//! Moves a guest's endpoint between hosts.
//!
//! A standby port takes the guest's addresses with the guest's first frame. Its host then repeats a
//! notice with the time since that arrival, on the LAN or to the network's peers, and the latest
//! arrival holds. So a lost notice or a host that was down delays a move, and a wrong one lasts
//! until the guest's next frame.
//!
//! | the notice comes from | it moves |
//! |---|---|
//! | a card | a movable guest |
//! | a static peer in the network's `peers` | a movable guest, or a remote of another such peer |
//! | a member of the cluster | a movable guest, once that member's signed record of it has arrived too |

use std::time::{Duration, Instant};

use base::clock::since_epoch;
use dataplane::ids::{MacAddr, PortId};
use model::objects::Network;
use model::{GuestState, Location};
use protocols::guest::notice::Notice;
use protocols::guest::{Event, rarp};

use super::{Attachment, is_card};
use crate::Daemon;

/// A notice is repeated after half the time since the arrival, within these bounds.
const MIN_NOTICE_INTERVAL: Duration = Duration::from_millis(10);
const MAX_NOTICE_INTERVAL: Duration = Duration::from_secs(5);
/// For this long after a guest has left, its frames are taken for old ones from the TAP's queue.
const DEPARTURE_TIME: Duration = Duration::from_millis(250);
/// A hypervisor repeats its announcement for about this long.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);

/// The age of the arrival of a guest that has never migrated, so that a migration in progress
/// counts as later.
const INITIAL_AGE: Duration = Duration::from_secs(3600);
/// A notice that has waited in a queue makes its arrival seem later, by at most this much.
const MAX_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// The `arrived` and `previous` of the last notice that was accepted while a guest was elsewhere.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrivals {
    latest: Duration,
    previous: Option<Duration>,
}

/// A host whose notices count.
enum Sender {
    Lan,
    StaticPeer(String),
    Member(String),
}

impl Daemon {
    /// Handles a guest's frame on a standby port, or its hypervisor's announcement. `None` if the
    /// guest is not on this host afterwards.
    pub(super) fn on_arrival(&mut self, attachment: &Attachment) -> Option<()> {
        let age = age_of(&self.state_of(attachment));
        if attachment.guest.is_standby && age < DEPARTURE_TIME {
            return None;
        }
        if attachment.guest.is_standby || age > ANNOUNCEMENT_TIME {
            self.take_guest(attachment, Duration::ZERO)?;
        }
        // Switches, and peers that learn, need a frame of the guest. It is not repeated, since the
        // guest may move again.
        let announcement = rarp(attachment.guest.mac);
        if attachment.network.spec.anti_spoof {
            self.send_to_lan(&attachment.network, &announcement);
        } else {
            self.send_to_hosts(&attachment.network, &announcement);
        }
        Some(())
    }

    /// Starts the notices for a movable guest on this host. One that has never migrated counts as
    /// arrived once it is attached.
    pub(super) fn begin_notices(&mut self, attachment: &Attachment) {
        if !attachment.guest.config.is_movable() || attachment.guest.is_standby {
            return;
        }
        if self.state_of(attachment).location.is_some() {
            self.guests
                .next_notices
                .entry(attachment.name().to_owned())
                .or_insert_with(Instant::now);
        } else if self.is_attached(attachment) {
            self.take_guest(attachment, INITIAL_AGE);
        }
    }

    fn take_guest(&mut self, attachment: &Attachment, age: Duration) -> Option<()> {
        let Attachment { guest, network, .. } = attachment;
        let mut state = self.state_of(attachment);
        state.location = Some(Location::Here);
        state.arrived = since_epoch().saturating_sub(age);
        let objects = self.cluster.objects_without_guest(&self.local, network, guest.mac);
        self.change_guest_state(network, guest.mac, state, objects)?;
        self.guests.next_notices.insert(attachment.name().to_owned(), Instant::now());
        if guest.is_standby {
            tracing::info!(port = attachment.name(), "guest has arrived");
        }
        Some(())
    }

    pub(super) fn send_due_notices(&mut self) {
        let now = Instant::now();
        for (name, _) in Vec::from_iter(self.guests.next_notices.extract_if(|_, due| *due <= now)) {
            let Some(attachment) = Attachment::named(self.local.model(), &name) else { continue };
            let state = self.state_of(&attachment);
            if !attachment.guest.config.is_movable() || state.location != Some(Location::Here) {
                continue;
            }
            let Attachment { guest, network, .. } = &attachment;
            let (age, arrived) = (age_of(&state), state.arrived);
            let previous = self.arrivals(network, guest.mac).map(|arrivals| arrivals.latest);
            self.send_notice(
                network,
                &Notice::Location { mac: guest.mac.0, age, arrived, previous },
            );
            self.send_lease(&attachment);
            let interval = (age / 2).clamp(MIN_NOTICE_INTERVAL, MAX_NOTICE_INTERVAL);
            self.guests.next_notices.insert(name, now + interval);
        }
    }

    fn send_lease(&self, attachment: &Attachment) {
        if let Some((address, end)) = self.state_of(attachment).lease {
            let mac = attachment.guest.mac.0;
            let remaining = end.saturating_sub(since_epoch());
            self.send_notice(&attachment.network, &Notice::Lease { mac, address, remaining });
        }
    }

    pub(super) fn on_notice(&mut self, event: &Event, notice: &Notice) -> Option<()> {
        let network = self.network_at(event.subject)?;
        let sender = self.sender_at(&network, event.from)?;
        match *notice {
            Notice::Location { mac, age, arrived, previous } => {
                let mac = MacAddr(mac);
                if self.is_outdated(&network, mac, age, arrived) {
                    return self.repeat_notice(&network, mac);
                }
                self.on_location(&network, mac, age, sender);
                let model = self.local.model();
                let guest = model.guest_with_mac(&network.spec.name, mac);
                let is_elsewhere = guest.is_some_and(|guest| guest.is_standby)
                    || model.remotes.contains_key(&(network.id, mac));
                let arrivals = Arrivals { latest: arrived, previous };
                is_elsewhere.then(|| _ = self.guests.arrivals.insert((network.id, mac), arrivals))
            }
            Notice::Lease { mac, address, remaining } => {
                let attachment = self.movable_guest(&network, MacAddr(mac))?;
                let is_needed =
                    attachment.guest.is_standby || self.state_of(&attachment).lease.is_none();
                if !is_needed || !attachment.guest.uses_lan_dhcp {
                    return None;
                }
                self.record_lease(&attachment, address, remaining)
            }
            _ => None,
        }
    }

    /// Whether a notice is of an earlier arrival than the known one. In doubt, a host that does not
    /// have the guest follows the notice: if that is wrong, the guest's host corrects it.
    fn is_outdated(
        &self,
        network: &Network,
        mac: MacAddr,
        age: Duration,
        arrived: Duration,
    ) -> bool {
        let known_age = age_of(&self.local.guest_state(&network.spec.name, mac));
        let known = self.arrivals(network, mac);
        if self.movable_guest(network, mac).is_some_and(|found| !found.guest.is_standby) {
            return age >= known_age || known.is_some_and(|known| known.latest == arrived);
        }
        let is_superseded = known.is_some_and(|known| known.previous == Some(arrived));
        age >= known_age + MAX_NOTICE_DELAY || is_superseded && known_age < MAX_NOTICE_DELAY
    }

    fn arrivals(&self, network: &Network, mac: MacAddr) -> Option<Arrivals> {
        self.guests.arrivals.get(&(network.id, mac)).copied()
    }

    /// Sends the next notice of a guest on this host early.
    fn repeat_notice(&mut self, network: &Network, mac: MacAddr) -> Option<()> {
        let attachment = self.movable_guest(network, mac)?;
        let due = self.guests.next_notices.get_mut(attachment.name())?;
        *due = (*due).min(Instant::now() + MIN_NOTICE_INTERVAL);
        Some(())
    }

    fn on_location(
        &mut self,
        network: &Network,
        mac: MacAddr,
        age: Duration,
        sender: Sender,
    ) -> Option<()> {
        let mut state = self.local.guest_state(&network.spec.name, mac);
        let attachment = self.movable_guest(network, mac);
        let departed = attachment.as_ref().filter(|attachment| !attachment.guest.is_standby);
        let mut objects = self.local.objects().clone();
        state.arrived = since_epoch().saturating_sub(age);
        state.location = Some(match sender {
            Sender::StaticPeer(peer) if self.moves_to(network, mac, &peer) => Location::Peer(peer),
            Sender::Lan if departed.is_some() => Location::Elsewhere,
            Sender::Member(peer) if departed.is_some() => {
                objects = self.cluster.objects_with_guest(&self.local, network, mac, &peer)?;
                Location::Elsewhere
            }
            _ => return None,
        });
        self.change_guest_state(network, mac, state, objects)?;
        if let Some(attachment) = departed {
            tracing::info!(port = attachment.name(), "guest has left for another host");
            self.send_lease(attachment);
        } else {
            tracing::info!(network = network.spec.name, %mac, "remote has moved to another peer");
        }
        Some(())
    }

    /// Whether a guest or a remote may move to a static peer, and is not there yet.
    fn moves_to(&self, network: &Network, mac: MacAddr, peer: &str) -> bool {
        let model = self.local.model();
        match model.remotes.get(&(network.id, mac)).map(|remote| &remote.spec.peer) {
            Some(current) => current != peer && network.spec.peers.contains(current),
            None => self.movable_guest(network, mac).is_some(),
        }
    }

    fn movable_guest(&self, network: &Network, mac: MacAddr) -> Option<Attachment> {
        let model = self.local.model();
        let guest = model
            .guest_with_mac(&network.spec.name, mac)
            .filter(|guest| guest.config.is_movable())?;
        Attachment::named(model, &guest.config.name)
    }

    fn sender_at(&self, network: &Network, port: PortId) -> Option<Sender> {
        if is_card(self.local.switch.plane.tables().port(port)) {
            return Some(Sender::Lan);
        }
        let model = self.local.model();
        let name = model.peers.values().find(|peer| peer.id == port)?.spec.name.clone();
        if self.cluster.owns_peer(&name) {
            return Some(Sender::Member(name));
        }
        network.spec.peers.contains(&name).then_some(Sender::StaticPeer(name))
    }
}

/// The time since a guest's last known arrival. If the clock has been set back to before that, any
/// other arrival counts as later.
fn age_of(state: &GuestState) -> Duration {
    let now = since_epoch();
    now.checked_sub(state.arrived).unwrap_or(now)
}
