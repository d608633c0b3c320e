//! Explains how the host's kernel routes and filters a packet on its way to or from heddle.

use std::fmt::Display;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use dataplane::ids::MacAddr;
use dataplane::port::pcap::Reader;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use hostnet::firewall::{Blocker, Flow, Onward, Outcome, shell_word};
use pipelines::drops;

use super::{Dropped, Protocol};

pub(super) const UNPUBLISHED_PORT: &str =
    "heddle publishes no such port, so the host's kernel handles this packet";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KernelVerdict {
    /// The line that describes the kernel's routing and firewall result.
    pub(super) text: String,
    /// Why the kernel drops the packet or its reply.
    pub(super) drop: Option<Dropped>,
    exit: Exit,
}

/// Where the kernel's routes lead a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Exit {
    Unknown,
    Host,
    Device(String),
}

/// An in-memory pcap file of the frames that the simulated switch sends to the host's kernel.
#[derive(Debug, Clone, Default)]
pub(super) struct HostCapture(Arc<Mutex<Vec<u8>>>);

impl HostCapture {
    /// The headers of the first captured frame, if its destination is `mac`.
    pub(super) fn first_flow(&self, mac: MacAddr) -> Option<Flow> {
        let capture = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let frame = Reader::new(capture.as_slice()).ok()?.record().ok()??.bytes;
        parse_flow(&frame).filter(|_| frame.starts_with(&mac.0))
    }
}

impl Write for HostCapture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl KernelVerdict {
    /// The result for a packet that the kernel receives on `input` and does not translate. `closed`
    /// is that of heddle's own rules, if they would not forward it. The kernel is consulted only if
    /// `is_live`: a configuration file may be meant for another host.
    pub(super) fn for_routed(
        flow: &Flow,
        [link, input]: [&str; 2],
        closed: Option<Self>,
        is_live: bool,
    ) -> Self {
        match (is_live.then(|| flow.path_from_device(link, input)), closed) {
            (None | Some(Ok(Onward::Forwarded { .. })), Some(closed)) => closed,
            (Some(Ok(onward)), _) => Self::from_path(&onward, flow.is_new),
            (Some(Err(error)), _) => Self::accepted(&format!("its rules cannot be read: {error}")),
            (None, None) => Self::accepted("its rules are not checked with --config"),
        }
    }

    pub(super) fn for_closed_network(is_from_network: bool) -> Self {
        let [sentence, remedy] = if is_from_network {
            [
                "heddle's rules on the host keep networks from reaching each other",
                "Attach both ends to one network, or publish the port.",
            ]
        } else {
            [
                "heddle's rules on the host admit no new connection to this network's own addresses",
                "Publish the port and connect to the host, or set the network's `gateway_mode` to `nat-unprotected`.",
            ]
        };
        Self::dropped("host_firewall", sentence, remedy)
    }

    pub(super) fn for_closed_link() -> Self {
        Self::dropped(
            "host_firewall",
            "heddle's rules on the host admit no new connection from the internet into the link",
            "Forward a port to that address by DNAT, or add the client's subnet to `subnets` of the link's port.",
        )
    }

    pub(super) fn for_unpublished_port() -> Self {
        let Dropped { reason, remedy, .. } = drops::NOT_TUNNELED.into();
        Self::dropped(&reason, UNPUBLISHED_PORT, &remedy)
    }

    pub(super) fn for_internal_client() -> Self {
        let sentence = "heddle's rules on the host forward nothing from an internal network";
        Self::dropped("host_firewall", sentence, "Attach both ends to one network.")
    }

    /// The result for a packet to a floating address that no published port takes.
    pub(super) fn for_floating(protocol: Protocol, to: SocketAddr) -> Self {
        if protocol == Protocol::Icmp {
            return Self::accepted("the host answers pings at a floating address");
        }
        Self::dropped(
            "unpublished_port",
            &format!(
                "no service answers at port {} of the floating address {}",
                to.port(),
                to.ip()
            ),
            "Publish the port on that address, in a service that has it in `floating`.",
        )
    }

    /// The result for a packet to a floating address that this host cannot receive.
    pub(super) fn for_unheld(address: IpAddr, holder: Option<&str>) -> Self {
        let (holder, remedy) = match holder {
            Some(holder) => (holder, "Run `heddle explain` on that host."),
            None => ("no host", "`heddle status` says why."),
        };
        Self::dropped("not_held", &format!("{holder} holds the floating address {address}"), remedy)
    }

    /// The result for a packet into a routed link whose reply this host would drop.
    pub(super) fn for_unlisted_source(source: IpAddr, port: &str) -> Self {
        Self::dropped(
            "unlisted_destination",
            &format!("this host would drop the reply, since the link does not lead to {source}"),
            &format!("Add the subnet of {source} to `subnets` of the port `{port}`."),
        )
    }

    /// The result for a site's packet that takes no routed link.
    pub(super) fn for_unlisted_destination(address: IpAddr) -> Self {
        let remedy =
            "If it is another site's, add its subnet to `subnets` of the peer that leads there.";
        Self::dropped("not_linked", &unlisted(address), remedy)
    }

    /// Adds that the packet takes no routed link.
    pub(super) fn beside_links(self, address: IpAddr) -> Self {
        Self { text: format!("{}; {}", self.text, unlisted(address)), ..self }
    }

    pub(super) fn is_for_host(&self) -> bool {
        self.exit == Exit::Host
    }

    /// Whether the packet passes, and nothing says that it takes another route.
    pub(super) fn may_leave_by(&self, device: &str) -> bool {
        self.drop.is_none()
            && match &self.exit {
                Exit::Unknown => true,
                Exit::Host => false,
                Exit::Device(name) => name == device,
            }
    }

    /// The kernel's routing and firewall result for a client's packet to a published port, after
    /// DNAT.
    pub(super) fn for_inbound(flow: &Flow, [link, device]: [&str; 2], original: IpAddr) -> Self {
        Self::from_client_path(flow.path_to_device(link, device, original), flow.is_new)
    }

    /// The kernel's firewall result for a client's packet to the proxy.
    pub(super) fn for_proxy(flow: &Flow, link: &str) -> Self {
        Self::from_client_path(flow.path_to_host(link), flow.is_new)
    }

    fn from_client_path(path: Result<Option<Onward>, impl Display>, has_reply: bool) -> Self {
        match path {
            Ok(Some(onward)) => Self::from_path(&onward, has_reply),
            Ok(None) => Self::accepted("its rules are not checked for the host's own packets"),
            Err(error) => Self::accepted(&format!("its rules cannot be read: {error}")),
        }
    }

    fn from_path(onward: &Onward, has_reply: bool) -> Self {
        match onward {
            Onward::Local(outcome) => {
                let verdict =
                    Self::from_firewall_outcomes("it is for the host", &[("it", outcome)]);
                Self { exit: Exit::Host, ..verdict }
            }
            Onward::Forwarded { device, request, reply } => {
                let outcomes = [("it", request), ("its reply", reply)];
                let route = format!("its route is via {device}");
                let verdict =
                    Self::from_firewall_outcomes(&route, &outcomes[..=usize::from(has_reply)]);
                Self { exit: Exit::Device(device.clone()), ..verdict }
            }
            Onward::NoRoute => Self::dropped(
                "host_no_route",
                "the host has no route to the destination",
                "Add a route on the host.",
            ),
            Onward::NotForwarding(sysctl) => Self::dropped(
                "host_not_forwarding",
                "IP forwarding is disabled on the host, for it or for its reply",
                &format!("Run `sysctl -w {}=1`.", shell_word(sysctl)),
            ),
        }
    }

    fn from_firewall_outcomes(route: &str, outcomes: &[(&str, &Outcome)]) -> Self {
        let mut possible_blocker: Option<(&str, &Blocker)> = None;
        for (packet, outcome) in outcomes {
            match outcome {
                Outcome::Blocked(blocker) => {
                    let sentence = format!("the host's firewall blocks {packet}: {blocker}");
                    let remedy = match blocker.command() {
                        Some(command) => format!("Run `{command}`."),
                        None => "If that is not intended, change that rule.".to_owned(),
                    };
                    return Self::dropped("host_firewall", &sentence, &remedy);
                }
                Outcome::Unknown(blocker) => {
                    possible_blocker = possible_blocker.or(Some((packet, blocker)))
                }
                Outcome::Passes => {}
            }
        }
        Self::accepted(&match possible_blocker {
            Some((packet, blocker)) => format!("{route}, and {blocker} may block {packet}"),
            None => format!(
                "{route}, and no rule of another firewall blocks it in the IP filter chains"
            ),
        })
    }

    fn accepted(detail: &str) -> Self {
        let text = format!("the host's kernel routes and filters it; {detail}");
        Self { text, drop: None, exit: Exit::Unknown }
    }

    fn dropped(reason: &str, sentence: &str, remedy: &str) -> Self {
        Self { drop: Some(Dropped::new(reason, sentence, remedy)), ..Self::accepted(sentence) }
    }
}

fn unlisted(address: IpAddr) -> String {
    format!("no peer has {address} in its `subnets`, so the packet takes no link")
}

fn parse_flow(frame: &[u8]) -> Option<Flow> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (source, destination) = match packet.net.as_ref()? {
        NetSlice::Ipv4(ip) => (ip.header().source().into(), ip.header().destination().into()),
        NetSlice::Ipv6(ip) => (ip.header().source().into(), ip.header().destination().into()),
        NetSlice::Arp(_) => return None,
    };
    let (ports, is_new) = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => {
            (Some((tcp.source_port(), tcp.destination_port())), tcp.syn() && !tcp.ack())
        }
        Some(TransportSlice::Udp(udp)) => (Some((udp.source_port(), udp.destination_port())), true),
        _ => (None, true),
    };
    Some(Flow { source, destination, protocol: packet.ip_payload()?.ip_number.0, ports, is_new })
}
