//! ARP and neighbour discovery for services on a LAN: when to solicit a next hop and announce a
//! VIP, the frames that do it, and the probes for conflicts. Nothing here does I/O or reads a clock.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use dataplane::wire::{arp, ethernet, icmpv6};
use pipelines::bridge::address_conflicts::{NONCE_OPTION, SHARED_MARK};
use zerocopy::IntoBytes;

use crate::guest::discovery::solicited_nodes;
use crate::guest::frames::{ethernet_frame, icmpv6_frame};

/// The time between solicitations of a next hop that answers. Each answer also refreshes the FDB.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The time after an unanswered solicitation (RFC 4861, 10: `RETRANS_TIMER`).
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this many unanswered solicitations, further ones go to all hosts.
const MAX_UNICAST_SOLICITATIONS: u32 = 2;
/// A next hop is silent after this many unanswered solicitations.
const MAX_UNANSWERED: u32 = 5;
/// The pauses between the announcements of a VIP, in milliseconds. The later ones follow those of a
/// host that has given it up, and a switch port that was not forwarding yet.
const ANNOUNCEMENT_PAUSES_MS: [u64; 4] = [200, 800, 2_000, 4_000];
/// The longest pause for a VIP with failover. After a partition, the LAN may know the announcement
/// of the other side, and keepalived need not tell the remaining master that there was one.
const FAILOVER_PAUSE_MS: u64 = 2_000;

/// The time between unsolicited [listener reports](crate::snooping::listener_report). Switches keep a
/// membership for 260 s (RFC 2710, 7.4).
pub const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The solicitations of one next hop.
#[derive(Debug, Clone, Copy)]
pub struct Solicitations {
    due: Instant,
    unanswered: u32,
}

impl Solicitations {
    /// The first solicitation is due at once.
    pub const fn starting_at(now: Instant) -> Self {
        Self { due: now, unanswered: 0 }
    }

    /// Records an answer.
    pub fn on_answer(&mut self, now: Instant) {
        *self = Self { due: now + REFRESH_INTERVAL, unanswered: 0 };
    }

    /// When [`Self::poll`] has to be called, or earlier at `next_read` while the answer to a first
    /// solicitation is expected.
    pub fn deadline(&self, next_read: Instant) -> Instant {
        if self.unanswered == 1 { self.due.min(next_read) } else { self.due }
    }

    /// Whether the next hop has stopped answering.
    pub const fn is_silent(&self) -> bool {
        self.unanswered > MAX_UNANSWERED
    }

    /// The frame that is due, if any. `known_mac` is from the next hop's last answer.
    pub fn poll(
        &mut self,
        source: (MacAddr, IpAddr),
        (target, known_mac): (IpAddr, Option<MacAddr>),
        now: Instant,
    ) -> Option<Vec<u8>> {
        if now < self.due {
            return None;
        }
        let destination = known_mac.filter(|_| self.unanswered < MAX_UNICAST_SOLICITATIONS);
        *self = Self { due: now + RETRY_INTERVAL, unanswered: self.unanswered.saturating_add(1) };
        let mut frame = solicitation(source, target)?;
        if let Some(mac) = destination {
            frame[..mac.0.len()].copy_from_slice(&mac.0);
        }
        Some(frame)
    }
}

/// The announcements of one VIP. The first is due at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct Announcements {
    latest: Option<Instant>,
    /// The index of the pause after the latest one.
    pause: usize,
}

impl Announcements {
    /// When the next of the first announcements is due, if any is left.
    pub fn deadline(&self) -> Option<Instant> {
        Some(self.latest? + Duration::from_millis(*ANNOUNCEMENT_PAUSES_MS.get(self.pause)?))
    }

    /// Whether an announcement is due, which then counts as sent. With failover they never end.
    pub fn poll(&mut self, has_failover: bool, now: Instant) -> bool {
        let Some(latest) = self.latest else {
            self.latest = Some(now);
            return true;
        };
        let first_pause = ANNOUNCEMENT_PAUSES_MS.get(self.pause).copied();
        let pauses = first_pause.into_iter().chain(has_failover.then_some(FAILOVER_PAUSE_MS));
        let is_due = pauses.min().is_some_and(|ms| now >= latest + Duration::from_millis(ms));
        if is_due {
            *self = Self { latest: Some(now), pause: self.pause.saturating_add(1) };
        }
        is_due
    }
}

/// An address of heddle on a LAN.
#[derive(Debug, Clone, Copy)]
pub struct OwnAddress {
    /// The source of the frames.
    pub mac: MacAddr,
    /// A gateway address or a VIP.
    pub address: IpAddr,
    /// Whether other heddle hosts may have the address too, so that frames get [`SHARED_MARK`].
    pub is_shared: bool,
}

impl OwnAddress {
    /// An ARP probe (RFC 5227, 2.1.1), or a solicitation for duplicate address detection (RFC 4862,
    /// 5.4.2).
    pub fn probe(self) -> Vec<u8> {
        match self.address {
            IpAddr::V4(target) => self.arp_request(Ipv4Addr::UNSPECIFIED, target),
            IpAddr::V6(target) => {
                let header = [icmpv6::NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
                let mut message = [&header[..], &target.octets(), &self.nonce_option()].concat();
                icmpv6_frame(self.mac, Ipv6Addr::UNSPECIFIED, solicited_nodes(target), &mut message)
            }
        }
    }

    /// An ARP announcement (RFC 5227, 2.3), or an unsolicited neighbour advertisement (RFC 4861,
    /// 7.2.6). The advertisement has the router flag, as the gateway's answers do: a VIP may be a
    /// default route.
    pub fn announcement(self) -> Vec<u8> {
        let Self { mac, address, .. } = self;
        match address {
            IpAddr::V4(vip) => self.arp_request(vip, vip),
            IpAddr::V6(vip) => {
                let header = [icmpv6::NEIGHBOR_ADVERTISEMENT, 0, 0, 0];
                let flags = (icmpv6::ROUTER | icmpv6::OVERRIDE).to_be_bytes();
                let option = icmpv6::LinkLayerAddress::new(icmpv6::TARGET_LINK_LAYER_ADDRESS, mac);
                let options = [option.as_bytes(), &self.nonce_option()].concat();
                let mut message = [&header[..], &flags, &vip.octets(), &options].concat();
                icmpv6_frame(mac, vip, smoltcp::wire::IPV6_LINK_LOCAL_ALL_NODES, &mut message)
            }
        }
    }

    fn arp_request(self, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
        let mut request = arp::Packet::request(self.mac, sender, target);
        if self.is_shared {
            request.target_hardware_address = SHARED_MARK;
        }
        arp_request(&request)
    }

    /// Empty unless the address is shared.
    fn nonce_option(self) -> Vec<u8> {
        let option = icmpv6::LinkLayerAddress::new(NONCE_OPTION, SHARED_MARK);
        if self.is_shared { option.as_bytes().to_vec() } else { Vec::new() }
    }
}

/// The [announcement](OwnAddress::announcement) of a VIP that is not shared.
pub fn announcement(mac: MacAddr, vip: IpAddr) -> Vec<u8> {
    OwnAddress { mac, address: vip, is_shared: false }.announcement()
}

/// A solicitation for all hosts; `None` if the IP versions differ.
fn solicitation((mac, source): (MacAddr, IpAddr), target: IpAddr) -> Option<Vec<u8>> {
    match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => {
            Some(arp_request(&arp::Packet::request(mac, source, target)))
        }
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            let header = [icmpv6::NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            let option = icmpv6::LinkLayerAddress::new(icmpv6::SOURCE_LINK_LAYER_ADDRESS, mac);
            let mut message = [&header[..], &target.octets(), option.as_bytes()].concat();
            Some(icmpv6_frame(mac, source, solicited_nodes(target), &mut message))
        }
        _ => None,
    }
}

fn arp_request(request: &arp::Packet) -> Vec<u8> {
    let sender = request.sender_hardware_address;
    ethernet_frame(sender, MacAddr::BROADCAST, ethernet::ARP.to_be_bytes(), request.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const OTHER: MacAddr = MacAddr([2, 0, 0, 0, 0, 67]);

    #[test]
    fn silent_next_hop_is_asked_by_unicast_then_by_broadcast_and_recovers() {
        let start = Instant::now();
        let [source, target] = [2, 11].map(|host| IpAddr::from([192, 0, 2, host]));
        let mut hop = Solicitations::starting_at(start);
        hop.on_answer(start);
        let mut sent = Vec::new();
        for second in 0..11 {
            assert!(!hop.is_silent(), "before second {second}");
            let now = start + Duration::from_secs(second);
            let frame = hop.poll((OWN, source), (target, Some(OTHER)), now);
            sent.extend(frame.map(|frame| (second, frame.starts_with(&OTHER.0))));
        }
        assert_eq!(sent, [(5, true), (6, true), (7, false), (8, false), (9, false), (10, false)]);
        assert!(hop.is_silent());
        hop.on_answer(start + Duration::from_secs(11));
        assert!(!hop.is_silent());
    }

    #[test]
    fn vip_is_announced_five_times_or_with_failover_without_end() {
        for (has_failover, expected) in [
            (false, &[0, 200, 1_000, 3_000, 7_000][..]),
            (true, &[0, 200, 1_000, 3_000, 5_000, 7_000, 9_000, 11_000, 13_000]),
        ] {
            let start = Instant::now();
            let mut vip = Announcements::default();
            let times = (0..150).map(|step| step * 100);
            let is_due = |ms: &u64| vip.poll(has_failover, start + Duration::from_millis(*ms));
            assert_eq!(Vec::from_iter(times.filter(is_due)), expected);
            assert_eq!(vip.deadline(), None);
        }
    }
}
