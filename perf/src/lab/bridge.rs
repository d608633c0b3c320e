//! Connects containers to a Linux bridge with veth pairs, as container engines do. It is the
//! baseline on one host, and the underlay between several.

use std::path::Path;

use ipnet::IpNet;
use netdev::netlink::{self, Netlink};

use super::Result;
use super::host::{Container, Lab};

pub(super) const BRIDGE: &str = "br0";
/// The second bridge, which holds the isolated members during a partition.
const PARTITION_BRIDGE: &str = "br1";
const NETFILTER_SYSCTLS: &str = "/proc/sys/net/bridge";

/// A container to attach to the bridge.
#[derive(Debug)]
pub struct Member<'a> {
    /// The container to attach.
    pub container: &'a Container,
    /// The device's name in the container.
    pub device: &'a str,
    /// The IP addresses to assign to the device.
    pub addresses: &'a [IpNet],
}

impl<'a> Member<'a> {
    /// Creates one bridge member per container, each with its entry of `addresses`.
    pub(crate) fn list(
        containers: impl IntoIterator<Item = &'a Container>,
        device: &'a str,
        addresses: &'a [impl AsRef<[IpNet]>],
    ) -> Vec<Self> {
        let to_member = |(container, addresses)| Self { container, device, addresses };
        containers.into_iter().zip(addresses.iter().map(AsRef::as_ref)).map(to_member).collect()
    }

    pub(crate) fn configure_device(&self, mtu: u32) -> Result<()> {
        self.container.with_device(self.device, |netlink, index| {
            netlink.set_mtu(index, mtu)?;
            netlink.set_up(index)?;
            let add_address =
                |net: &IpNet| netlink.add_address(index, (net.addr(), net.prefix_len()));
            self.addresses.iter().try_for_each(add_address)
        })
    }
}

/// Attaches containers to a new bridge by veths, and waits until the links are up. Returns the
/// bridge's namespace, which is removed with the lab.
pub fn connect(lab: &Lab, name: &str, mtu: u32, members: &[Member<'_>]) -> Result<Container> {
    let host = lab.container(name)?;
    set_netfilter(&host, false)?;
    attach(lab, &host, mtu, members)?;
    Ok(host)
}

pub(super) fn has_netfilter() -> bool {
    Path::new(NETFILTER_SYSCTLS).exists()
}

/// Sets whether a host's bridges pass IP packets to netfilter, which is the module's default.
pub(super) fn set_netfilter(host: &Container, is_on: bool) -> Result<()> {
    for tool in ["iptables", "ip6tables"].into_iter().filter(|_| has_netfilter()) {
        host.set_sysctl(&format!("bridge/bridge-nf-call-{tool}"), if is_on { "1" } else { "0" })?;
    }
    Ok(())
}

/// As [`connect`], with the bridge [`BRIDGE`] in an existing namespace.
pub(super) fn attach(lab: &Lab, host: &Container, mtu: u32, members: &[Member<'_>]) -> Result<()> {
    host.netlink(|netlink| {
        netlink.add_bridge(BRIDGE)?;
        let bridge = index_of(netlink, BRIDGE)?;
        for (number, member) in members.iter().enumerate() {
            let port = port_name(number);
            netlink.add_veth(
                &port,
                member.device,
                lab.card_queues(),
                Some(member.container.netns()),
            )?;
            let index = index_of(netlink, &port)?;
            netlink.set_mtu(index, mtu)?;
            netlink.set_master(index, Some(bridge))?;
            netlink.set_up(index)?;
        }
        netlink.set_up(bridge)
    })?;
    members.iter().try_for_each(|member| member.configure_device(mtu))?;
    // Wait for both ends of each veth, because the bridge forwards only to ports that are running.
    for (number, member) in members.iter().enumerate() {
        lab.wait_until_running(member.device, [member.container])?;
        lab.wait_until_running(&port_name(number), [host])?;
    }
    Ok(())
}

/// Partitions the LAN: moves the ports of these containers to a second bridge, and all other ports
/// to the first.
pub(crate) fn partition(netlink: &mut Netlink, members: &[usize]) -> Result<(), netlink::Error> {
    if netlink.link(PARTITION_BRIDGE)?.is_none() {
        netlink.add_bridge(PARTITION_BRIDGE)?;
    }
    let main_bridge = index_of(netlink, BRIDGE)?;
    let second_bridge = index_of(netlink, PARTITION_BRIDGE)?;
    netlink.set_up(second_bridge)?;
    for member in 0.. {
        let Some(port) = netlink.link(&port_name(member))? else { break };
        let bridge = if members.contains(&member) { second_bridge } else { main_bridge };
        netlink.set_master(port.index, Some(bridge))?;
    }
    Ok(())
}

fn port_name(number: usize) -> String {
    format!("port{number}")
}

/// The index of a device. For a missing device it is zero, so that the next netlink request fails
/// with the kernel's error.
pub(crate) fn index_of(netlink: &mut Netlink, name: &str) -> Result<u32, netlink::Error> {
    Ok(netlink.link(name)?.map_or(0, |link| link.index))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::cancel::Cancel;
    use crate::lab::traffic::tcp::{self, Bulk};
    use crate::lab::traffic::{self, Pair, ping, udp};

    struct BridgedPair {
        cancel: Cancel,
        containers: [Container; 2],
        // Declared last, so that it is dropped after the containers.
        lab: Lab,
    }

    impl BridgedPair {
        fn new() -> Self {
            let lab = Lab::new(Cancel::new()).unwrap();
            let containers = lab.two_containers("end").unwrap();
            let addresses: [[IpNet; 2]; 2] = [
                ["192.0.2.11/24", "2001:db8::11/64"].map(|a| a.parse().unwrap()),
                ["192.0.2.12/24", "2001:db8::12/64"].map(|a| a.parse().unwrap()),
            ];
            let members = Member::list(&containers, "eth0", &addresses);
            connect(&lab, "bridge", 1500, &members).unwrap();
            // The kernel activates IPv6 addresses asynchronously, and retries a lost solicitation
            // only after 1 s.
            let server_ipv6 = addresses[1][1].addr();
            containers[0].time_to_reply(server_ipv6, TIMEOUT, lab.cancel()).unwrap();
            Self { cancel: lab.cancel().clone(), containers, lab }
        }

        fn pair(&self, address: &str) -> Pair<'_> {
            let [client, server] = [0, 1].map(|i: usize| self.containers[i].netns());
            Pair { client, server, address: address.parse().unwrap() }
        }
    }

    fn set_link_down(container: &Container) {
        container.with_device("eth0", Netlink::set_down).unwrap();
    }

    const SERVER_ADDRESSES: [&str; 2] = ["192.0.2.12", "2001:db8::12"];
    const TEST_DURATION: Duration = Duration::from_millis(100);
    /// The time allowed for a step that must succeed.
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn ping_udp_and_tcp_connections_succeed_in_both_families() {
        netdev::require_root!();
        let bridged = BridgedPair::new();
        for address in SERVER_ADDRESSES {
            let pair = bridged.pair(address);
            let pings = ping::ping(pair.client, pair.address, 3, 57, &bridged.cancel).unwrap();
            assert_eq!((pings.sent, pings.received), (3, 3));
            let rtts = udp::round_trips(&pair, 67, TEST_DURATION, &bridged.cancel).unwrap();
            assert!(rtts.received > 0 && rtts.lost() == 0 && rtts.p50_us <= rtts.p99_us);
            let connections = tcp::connections(&pair, TEST_DURATION, &bridged.cancel).unwrap();
            assert!(connections.count > 0 && connections.per_second() > 0.0);
            assert!(tcp::reaches(&pair, TIMEOUT).unwrap());
        }
    }

    #[test]
    fn paced_udp_flow_reports_packet_loss_and_the_longest_gap() {
        netdev::require_root!();
        let bridged = BridgedPair::new();
        let pair = bridged.pair(SERVER_ADDRESSES[0]);
        let plan =
            udp::Flow { interval: Duration::from_millis(1), payload: 67, time: TEST_DURATION };
        let intact_flow = udp::flow(&pair, &plan, &bridged.cancel).unwrap();
        let udp::Arrivals { sent, received, out_of_order, longest_gap_us } = intact_flow;
        assert_eq!((sent, received, out_of_order), (100, 100, 0));
        assert!(longest_gap_us > 0);
        set_link_down(&bridged.containers[1]);
        // The server's device is down, but a socket can still bind to its address.
        let lost_flow = udp::flow(&pair, &plan, &bridged.cancel).unwrap();
        assert_eq!((lost_flow.sent, lost_flow.received), (100, 0));
    }

    #[test]
    fn absent_and_unconnected_hosts_are_unreachable() {
        netdev::require_root!();
        let bridged = BridgedPair::new();
        let isolated_host = bridged.lab.container("lone").unwrap();
        let pair = Pair { client: isolated_host.netns(), ..bridged.pair(SERVER_ADDRESSES[0]) };
        assert!(!tcp::reaches(&pair, TEST_DURATION).unwrap());
        for pair in [bridged.pair("192.0.2.99"), pair] {
            let pings = ping::ping(pair.client, pair.address, 1, 8, &bridged.cancel).unwrap();
            assert_eq!((pings.sent, pings.received), (1, 0));
        }
        let plan = Bulk::throughput(1, TEST_DURATION);
        let error = tcp::bulk(&pair, &plan, &bridged.cancel).unwrap_err();
        assert!(error.to_string().starts_with("cannot connect to 192.0.2.12:"), "{error}");
    }

    /// Starts a transfer, calls `disturb` once data flows, and returns the transfer's error.
    fn transfer_error(bridged: &BridgedPair, disturb: impl FnOnce()) -> traffic::Error {
        let pair = bridged.pair(SERVER_ADDRESSES[1]);
        let plan = Bulk::throughput(1, Duration::from_secs(60));
        let (is_enough, (sender, progress)) = (Default::default(), mpsc::sync_channel(1));
        let on_receive = |_, bytes| _ = (bytes > 1 << 20).then(|| sender.try_send(()));
        thread::scope(|scope| {
            let transfer =
                || tcp::watched_bulk(&pair, &plan, &bridged.cancel, &is_enough, &on_receive);
            let transfer = scope.spawn(transfer);
            progress.recv_timeout(Duration::from_secs(10)).expect("traffic");
            disturb();
            transfer.join().unwrap().unwrap_err()
        })
    }

    #[test]
    fn link_down_during_a_transfer_is_reported_as_a_stall() {
        netdev::require_root!();
        let bridged = BridgedPair::new();
        let error = transfer_error(&bridged, || set_link_down(&bridged.containers[1]));
        assert!(matches!(error, traffic::Error::Stalled { bytes, .. } if bytes > 0), "{error}");
    }

    #[test]
    fn cancelling_ends_a_transfer_at_once() {
        netdev::require_root!();
        let bridged = BridgedPair::new();
        let mut cancelled_at = None;
        let error = transfer_error(&bridged, || {
            bridged.cancel.cancel();
            cancelled_at = Some(Instant::now());
        });
        assert!(matches!(error, traffic::Error::Cancelled), "{error}");
        assert!(cancelled_at.unwrap().elapsed() < traffic::STALL);
    }
}
