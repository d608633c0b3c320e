//! Gives a guest the addresses of its endpoint, or lets it get one from the LAN's DHCP server and
//! records that lease.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use config::service::BackendTarget;
use ipnet::Ipv4Net;
use pipelines::drops::SPOOFED_IP;
use pipelines::tables::Features;
use protocols::guest::{Message, Settings, dhcp, router};

use super::{Attachment, is_card};
use crate::Daemon;

/// A lease whose end differs by less than this from the recorded one is the same lease.
const LEASE_TOLERANCE: Duration = Duration::from_secs(2);

/// A guest's DHCP requests since the last reply that it got from another server than heddle.
#[derive(Debug)]
pub(super) struct Unanswered {
    count: u32,
    last: Instant,
}

impl Unanswered {
    /// The third request shows that two have had time for a reply.
    const MIN_COUNT: u32 = 3;
    /// dhclient pauses for up to 7.5 minutes between its attempts.
    const LIFETIME: Duration = Duration::from_secs(480);

    pub(super) fn is_recent(&self, now: Instant) -> bool {
        now < self.last + Self::LIFETIME
    }
}

impl Attachment {
    fn settings(&self, is_v4: bool) -> Option<Settings> {
        Settings::of_endpoint(&self.endpoint, &self.network, is_v4)
    }
}

impl Daemon {
    /// The names of the guests whose DHCP requests no server answers.
    pub fn guests_without_dhcp_reply(&self) -> impl Iterator<Item = &str> {
        let requests = self.guests.unanswered.iter();
        requests.filter(|(_, it)| it.count >= Unanswered::MIN_COUNT).map(|(name, _)| &**name)
    }

    pub(super) fn answer_request(
        &mut self,
        attachment: &Attachment,
        message: Message,
    ) -> Option<()> {
        let reply = match message {
            Message::Dhcp(request) => match attachment.settings(true) {
                Some(settings) if !attachment.guest.uses_lan_dhcp => request.reply(&settings)?,
                _ => return self.relay_to_lan(attachment, request),
            },
            Message::Dhcp6(request) => request.reply(&attachment.settings(false)?)?,
            Message::RouterSolicitation => {
                self.send_to_lan(&attachment.network, &router::solicitation(attachment.guest.mac));
                router::advertisement(&attachment.settings(false)?)
            }
            _ => return None,
        };
        self.send_to_guest(attachment, reply);
        Some(())
    }

    pub(super) fn advertise_router(&self, attachment: &Attachment) {
        if let Some(settings) = attachment.settings(false) {
            self.send_to_guest(attachment, router::advertisement(&settings));
        }
    }

    fn relay_to_lan(&mut self, attachment: &Attachment, request: dhcp::Message) -> Option<()> {
        if !request.is_request_of(attachment.guest.mac, &attachment.endpoint.addresses) {
            self.local.switch.ports.count_drop(attachment.endpoint.id, SPOOFED_IP);
            return None;
        }
        if request.ends_lease() {
            self.end_lease(attachment)?;
        } else {
            let name = attachment.name().to_owned();
            let count = self.guests.unanswered.get(&name).map_or(0, |requests| requests.count);
            let requests = Unanswered { count: count.saturating_add(1), last: Instant::now() };
            self.guests.unanswered.insert(name, requests);
        }
        self.send_to_members(&attachment.network, &request.into_frame(), |id, port| {
            is_card(port)
                || port.features.has(Features::TRUSTED_DHCP) && id != attachment.endpoint.id
        });
        Some(())
    }

    /// Passes a server's reply on, after anti-spoofing has got the address that it grants.
    pub(super) fn deliver_lan_reply(
        &mut self,
        attachment: &Attachment,
        reply: dhcp::Message,
    ) -> Option<()> {
        self.guests.unanswered.remove(attachment.name());
        if let Some((address, duration)) = reply.lease_for(attachment.guest.mac) {
            self.record_lease(attachment, address, duration)?;
        }
        self.send_to_guest(attachment, reply.into_frame());
        Some(())
    }

    pub(super) fn record_lease(
        &mut self,
        attachment: &Attachment,
        address: Ipv4Net,
        duration: Duration,
    ) -> Option<()> {
        let mut state = self.state_of(attachment);
        let end = since_epoch().saturating_add(duration);
        if state.lease.is_some_and(|old| old.0 == address && old.1.abs_diff(end) < LEASE_TOLERANCE)
        {
            return Some(());
        }
        let is_free = self.is_free_for(attachment, address.addr().into());
        if is_free {
            state.lease = Some((address, end));
        }
        // A refusal counts as a change, which limits the rate of its warning.
        self.change_guest_state(
            &attachment.network,
            attachment.guest.mac,
            state,
            self.local.objects().clone(),
        )?;
        if !is_free {
            tracing::warn!(port = attachment.name(), %address, "DHCP lease refused: the address is in use or reserved");
        }
        is_free.then_some(())
    }

    pub(super) fn expire_lease(&mut self, attachment: &Attachment) {
        if self.state_of(attachment).lease.is_some_and(|(_, end)| end <= since_epoch()) {
            self.end_lease(attachment);
        }
    }

    fn end_lease(&mut self, attachment: &Attachment) -> Option<()> {
        let mut state = self.state_of(attachment);
        if state.lease.take().is_none() {
            return Some(());
        }
        self.change_guest_state(
            &attachment.network,
            attachment.guest.mac,
            state,
            self.local.objects().clone(),
        )
    }

    fn is_free_for(&self, attachment: &Attachment, address: IpAddr) -> bool {
        let network = &attachment.network;
        let owner =
            self.local.model().address_owner(network.id, &BackendTarget::Address(address, None));
        owner.is_none_or(|owner| owner.mac == attachment.guest.mac)
            && network.spec.reservation(address).is_none()
            && network.spec.subnets.iter().all(|subnet| subnet.gateway != Some(address))
    }
}
