//! The host stack's state for one network: filters and rate-limits punted frames, then feeds them
//! to a smoltcp interface. Runs on the host thread.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use dataplane::drops::{BAD_OFFLOAD, HANDOFF_FULL, Reason};
use dataplane::engine::Punted;
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::time::Nanos;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::ipv6;
use ipnet::{IpNet, Ipv6Net};
use pipelines::drops;
use smoltcp::iface::{Config, Interface, SocketSet};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{EthernetAddress, IpCidr};

use super::control_messages::{complete_checksum, is_control_message};
use super::filter::{self, FrameInfo};
use super::neighbor_hint::neighbor_hint;
use super::phy::{Phy, StackOutput};
use super::quota::{Class, Quotas};
use super::{Counters, GatewayConfig};

mod dns_relay;
mod dns_streams;
mod probe;
mod probes;

use dns_streams::Streams;
pub use probes::HealthWatch;
use probes::Probes;

/// Fragment reassembly timeout. It is short because senders are on-link and only a few datagrams
/// can be pending.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of smoltcp egress polls in a row. Sending a 64 KiB datagram in fragments at
/// an MTU of 1500 takes 46.
const MAX_EGRESS_POLLS: usize = 64;

/// The gateway on one network.
pub(super) struct Network {
    port: PortId,
    /// A unique number, so that a late DNS response is not delivered to a newer network that reuses
    /// the port ID.
    unique_id: u64,
    config: GatewayConfig,
    counters: Arc<Counters>,
    quotas: Quotas,
    /// The smoltcp stack, created on the first packet because it takes 90 KiB (350 KiB with full
    /// reassembly buffers) and most networks never need it.
    ip_stack: Option<Box<IpStack>>,
    pub(super) probes: Probes,
    streams: Streams,
}

/// A network's smoltcp interface, with the sockets that heddle has at the gateway addresses.
struct IpStack {
    interface: Interface,
    sockets: SocketSet<'static>,
    next_poll: Option<Instant>,
}

impl Network {
    pub(super) fn new(
        port: PortId,
        unique_id: u64,
        mut config: GatewayConfig,
        counters: Arc<Counters>,
    ) -> Self {
        let link_local = Ipv6Net::new_assert(ipv6::link_local(config.mac), 64);
        config.addresses.push(IpNet::V6(link_local));
        let quotas = Quotas::new();
        let probes = Probes::default();
        let streams = Streams::default();
        Self { port, unique_id, config, counters, quotas, ip_stack: None, probes, streams }
    }

    /// Passes a control message to the control thread, if there is one, and any other packet to the
    /// TCP/IP stack.
    pub(super) fn receive(&mut self, punted: &mut Punted, output: &mut StackOutput, now: Nanos) {
        self.counters.received.add(1);
        let sender = punted.from;
        let packet = &mut punted.packet;
        let result = match &mut output.event_senders {
            Some(event_senders) if is_control_message(packet) => event_senders.receive(punted),
            _ if packet.offload.is_super() => self.receive_gso(packet, sender, output, now),
            _ => complete_checksum(packet)
                .and_then(|()| self.accept(packet.data(), sender, output, now)),
        };
        if let Err(reason) = result {
            self.counters.drops.of(reason).add(1);
        }
    }

    pub(super) fn count_outbox_drops(&self, frames: usize) {
        self.counters.drops.of(HANDOFF_FULL).add(frames as u64);
    }

    /// Segments a GSO packet, and stops at the first rejected segment, so that the quotas bound its
    /// cost.
    fn receive_gso(
        &mut self,
        packet: &Packet,
        sender: PortId,
        output: &mut StackOutput,
        now: Nanos,
    ) -> Result<(), Reason> {
        let segmentation =
            Segmentation::plan(packet.data(), packet.offload).map_err(|_| BAD_OFFLOAD)?;
        let mut scratch = std::mem::take(&mut output.scratch);
        let outcome = (0..segmentation.count()).try_for_each(|index| {
            let result = segmentation.write(index, packet.data(), &mut scratch, Finish::Complete);
            let (len, _) = result.map_err(|_| BAD_OFFLOAD)?;
            self.accept(scratch.get(..len).unwrap_or_default(), sender, output, now)
        });
        output.scratch = scratch;
        outcome
    }

    /// Delivers a frame that passes the ingress filter and its class's quota.
    fn accept(
        &mut self,
        frame: &[u8],
        sender: PortId,
        output: &mut StackOutput,
        now: Nanos,
    ) -> Result<(), Reason> {
        let is_checked = |address| self.probes.is_external_target(address);
        let info = filter::classify(&self.config, frame, is_checked).ok_or(drops::UNANSWERABLE)?;
        let class = if self.probes.expects(&info) { Class::CheckReply } else { info.class };
        let is_admitted = self.quotas.try_admit(class, sender, now);
        if class == Class::CheckReply {
            self.probes.count_reply(is_admitted);
        }
        if !is_admitted {
            return Err(drops::PUNT_LIMIT);
        }
        let dns_addresses = self.dns_addresses(&info, output);
        if let Some(sockets) = dns_addresses.filter(|_| info.class == Class::DnsQuery)
            && self.relay_udp_query(frame, &info, sockets, output).is_some()
        {
            return Ok(());
        }
        let hint = self.neighbor_hint(info);
        let time = now;
        let now = to_smoltcp_time(now);
        let mut phy = output.phy(self.port, &self.config, &self.counters);
        let ip_stack =
            self.ip_stack.get_or_insert_with(|| IpStack::new(&self.config, &mut phy, now));
        if let Some(hint) = &hint {
            ip_stack.deliver(hint, &mut phy, now);
        }
        if let Some(sockets) = dns_addresses {
            self.streams.listen(sockets, &info, &mut ip_stack.sockets, phy.output, time.into());
        }
        ip_stack.deliver(frame, &mut phy, now);
        ip_stack.send(&mut phy, now);
        if !self.streams.is_empty() {
            self.poll_streams(output, time);
        }
        self.probes.has_input = true;
        Ok(())
    }

    /// Runs health checks and expired timers. Returns whether there was any work.
    pub(super) fn run_timers(&mut self, output: &mut StackOutput, now: Nanos) -> bool {
        let ran_checks = self.run_health_checks(output, now);
        let has_timed_out = self.streams.next_deadline().is_some_and(|due| Nanos::from(due) <= now);
        if has_timed_out {
            self.poll_streams(output, now);
        }
        let now = to_smoltcp_time(now);
        let is_due = |ip_stack: &&mut IpStack| ip_stack.next_poll.is_some_and(|due| due <= now);
        let Some(ip_stack) = self.ip_stack.as_deref_mut().filter(is_due) else {
            return ran_checks || has_timed_out;
        };
        ip_stack.send(&mut output.phy(self.port, &self.config, &self.counters), now);
        true
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let next_poll = self.ip_stack.as_ref().and_then(|ip_stack| ip_stack.next_poll);
        let due = next_poll
            .map(|due| Nanos(u64::try_from(due.total_micros()).unwrap_or(0).saturating_mul(1000)));
        let other_timers =
            self.probes.next_deadline().into_iter().chain(self.streams.next_deadline());
        due.into_iter().chain(other_timers.map(Nanos::from)).min()
    }

    fn neighbor_hint(&self, info: FrameInfo<'_>) -> Option<Vec<u8>> {
        let [source, _] = info.addresses?;
        let mut gateways = self.config.addresses.iter();
        gateways
            .find_map(|net| neighbor_hint((info.src_mac, source), (self.config.mac, net.addr())))
    }
}

impl IpStack {
    fn new(gateway: &GatewayConfig, phy: &mut Phy<'_>, now: Instant) -> Box<Self> {
        let mut config = Config::new(EthernetAddress(gateway.mac.0).into());
        // smoltcp derives IP fragment IDs and initial TCP sequence numbers from the seed.
        let random_bits = phy.output.has_random_seeds.then(|| RandomState::new().hash_one(0));
        config.random_seed = random_bits.unwrap_or(gateway.mac.to_u64());
        let mut interface = Interface::new(config, phy, now);
        interface.set_reassembly_timeout(REASSEMBLY_TIMEOUT);
        // Accept any destination address: every punted packet is meant for heddle, including those
        // to a service's VIP.
        interface.set_any_ip(true);
        interface.update_ip_addrs(|addresses| {
            let subnets = gateway.addresses.iter();
            for net in subnets.map(|net| IpCidr::new(net.addr().into(), net.prefix_len())) {
                // smoltcp holds at most eight addresses. Further gateway addresses are answered
                // only by the workers (ARP, ND and echo).
                let _ = addresses.push(net);
            }
        });
        Box::new(Self { interface, sockets: SocketSet::new(Vec::new()), next_poll: None })
    }

    fn deliver<'a>(&mut self, frame: &'a [u8], phy: &mut Phy<'a>, now: Instant) {
        phy.frame = Some(frame);
        self.interface.poll_ingress_single(now, phy, &mut self.sockets);
    }

    /// Sends pending fragments and socket output.
    fn send(&mut self, phy: &mut Phy<'_>, now: Instant) {
        let Self { interface, sockets, next_poll } = self;
        for _ in 0..MAX_EGRESS_POLLS {
            *next_poll = interface.poll_at(now, sockets);
            if next_poll.is_none_or(|due| due > now) {
                break;
            }
            interface.poll_egress(now, phy, sockets);
        }
    }
}

fn to_smoltcp_time(now: Nanos) -> Instant {
    Instant::from_micros(i64::try_from(now.0 / 1000).unwrap_or(i64::MAX))
}
