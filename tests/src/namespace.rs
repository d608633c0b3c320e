//! Programs, sockets and `/proc` files in a network namespace.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Output};
use std::time::Duration;
use std::{fs, io};

use netdev::ethtool;
use netdev::netlink::{self, Link, Netlink};
use netdev::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::Container;
use perf::lab::traffic::{RoundTrips, ping};

use crate::process::checked_stdout;
use crate::{eventually, wait_until};

/// Operations inside a network namespace.
pub trait Namespace {
    /// The underlying network namespace handle.
    fn as_netns(&self) -> &Netns;

    /// Opens an owned handle to the namespace, for use where the testbed cannot be borrowed.
    fn reopen(&self) -> Netns {
        Netns::open(self.as_netns().path()).unwrap()
    }

    /// The path of the namespace's file.
    fn path(&self) -> &str {
        self.as_netns().path().to_str().unwrap()
    }

    /// Calls a function that must succeed inside the namespace.
    #[track_caller]
    fn inside<T: Send, E: Debug + Send>(&self, work: impl FnOnce() -> Result<T, E> + Send) -> T {
        self.as_netns().run(work).unwrap().unwrap()
    }

    /// Starts a command.
    fn spawn(&self, command: &mut Command) -> Child {
        let child = self.as_netns().run(|| command.spawn()).unwrap();
        child.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Starts a command whose output goes to a new file.
    fn spawn_logged(&self, command: &mut Command, log: &Path) -> Child {
        let log = fs::File::create(log).unwrap();
        self.spawn(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    /// Runs a command, which may fail.
    fn output(&self, command: &mut Command) -> Output {
        let output = self.as_netns().run(|| command.output()).unwrap();
        output.unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Runs a command that must succeed. Returns its standard output.
    #[track_caller]
    fn stdout(&self, command: &mut Command) -> String {
        let output = self.output(command);
        checked_stdout(command, output)
    }

    /// Runs a program without a shell. Spaces separate its arguments.
    #[track_caller]
    fn exec(&self, line: &str) -> String {
        let mut words = line.split(' ');
        self.stdout(Command::new(words.next().unwrap()).args(words))
    }

    /// Runs a shell script, each command of which must succeed.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.stdout(Command::new("sh").args(["-ec", script]))
    }

    /// Loads nftables rules.
    #[track_caller]
    fn nft(&self, rules: &str) {
        self.sh(&format!("nft -f - <<'END'\n{rules}\nEND"));
    }

    /// Silently drops the packets that match an nftables expression at a netfilter hook. Replaces
    /// the rule of an earlier call.
    #[track_caller]
    fn drop_packets(&self, hook: &str, matching: &str) {
        let chain =
            format!("chain drops {{ type filter hook {hook} priority 0; {matching} drop; }}");
        self.nft(&format!(
            "add table inet fault; delete table inet fault; table inet fault {{ {chain}; }}"
        ));
    }

    /// Removes the drop rule that [`Namespace::drop_packets`] installed.
    #[track_caller]
    fn stop_dropping(&self) {
        self.nft("delete table inet fault");
    }

    /// Reads a file of the namespace's `/proc/net`.
    fn proc_net(&self, file: &str) -> String {
        self.inside(|| fs::read_to_string(format!("/proc/thread-self/net/{file}")))
    }

    /// A counter in a group of `/proc/net/snmp` or `/proc/net/netstat`, such as `Tcp:`.
    fn snmp_counter(&self, group: &str, name: &str) -> u64 {
        let text = self.proc_net("snmp") + &self.proc_net("netstat");
        let mut rows =
            text.lines().filter(|line| line.starts_with(group)).map(str::split_whitespace);
        let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
        columns.find(|(column, _)| *column == name).unwrap().1.parse().unwrap()
    }

    /// Writes a setting below `/proc/sys/net`.
    fn set_sysctl(&self, name: &str, value: &str) {
        self.inside(|| fs::write(format!("/proc/sys/net/{name}"), value));
    }

    /// Calls `change` with an rtnetlink socket and the index of a device.
    fn change_link<R: Send>(
        &self,
        device: &str,
        change: impl FnOnce(&mut Netlink, u32) -> Result<R, netlink::Error> + Send,
    ) -> R {
        self.with_netlink(|netlink| {
            let index = netlink.link(device)?.expect(device).index;
            change(netlink, index)
        })
    }

    /// Calls `work` with an rtnetlink socket.
    fn with_netlink<R: Send>(
        &self,
        work: impl FnOnce(&mut Netlink) -> Result<R, netlink::Error> + Send,
    ) -> R {
        self.inside(|| work(&mut Netlink::open()?))
    }

    /// The device with this name.
    fn link(&self, device: &str) -> Option<Link> {
        self.with_netlink(|netlink| netlink.link(device))
    }

    /// The addresses of a device with their prefix lengths, except IPv6 link-local addresses.
    fn global_addresses(&self, device: &str) -> Vec<(IpAddr, u8)> {
        let mut addresses = self.change_link(device, |netlink, index| netlink.addresses(index));
        addresses.retain(|(ip, _)| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        addresses
    }

    /// Waits until the kernel accepts packets for the IPv6 addresses that `ip` has added with
    /// `nodad`. Their local routes are added after the command returns.
    #[track_caller]
    fn wait_for_nodad_addresses(&self) {
        wait_until("the IPv6 addresses have local routes", || {
            let routes = self.exec("ip -6 route show table local");
            self.exec("ip -6 -oneline address show nodad").lines().all(|line| {
                let mut words = line.split_whitespace();
                let device = words.nth(1).unwrap();
                let (address, _) = words.nth(1).unwrap().split_once('/').unwrap();
                routes.contains(&format!("local {address} dev {device} "))
            })
        });
    }

    /// Sets a device's MTU, and sets the device up.
    fn set_up_with_mtu(&self, device: &str, mtu: u32) {
        self.change_link(device, |netlink, index| netlink.set_mtu(index, mtu));
        self.change_link(device, Netlink::set_up);
    }

    /// Whether an ethtool feature of a device is active. Panics if the kernel does not know it.
    fn has_feature(&self, device: &str, name: &str) -> bool {
        let features = self.inside(|| ethtool::features(device));
        features.iter().find(|feature| feature.name == name).expect(name).active
    }

    /// Opens a UDP socket.
    fn bind_udp(&self, address: impl ToSocketAddrs + Send) -> UdpSocket {
        self.inside(|| UdpSocket::bind(address))
    }

    /// Opens a UDP socket as soon as its address is usable and its port is free.
    #[track_caller]
    fn wait_for_udp_socket(&self, address: impl ToSocketAddrs + Sync) -> UdpSocket {
        let bind = || self.as_netns().run(|| UdpSocket::bind(&address)).unwrap().ok();
        eventually("a UDP socket can be bound", bind)
    }

    /// Opens a UDP socket with a read timeout.
    fn udp_receiver(&self, address: impl ToSocketAddrs + Send, timeout: Duration) -> UdpSocket {
        let socket = self.bind_udp(address);
        socket.set_read_timeout(Some(timeout)).unwrap();
        socket
    }

    /// Opens a UDP socket that is connected to `server`, and so receives from no other address.
    fn connect_udp(&self, server: SocketAddr, read_timeout: Duration) -> UdpSocket {
        let wildcard = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = self.udp_receiver(wildcard, read_timeout);
        socket.connect(server).unwrap();
        socket
    }

    /// Opens a TCP listener.
    fn listen(&self, address: impl ToSocketAddrs + Send) -> TcpListener {
        self.inside(|| TcpListener::bind(address))
    }

    /// Whether a TCP handshake completes in time.
    fn can_connect(&self, server: impl Into<SocketAddr>, timeout: Duration) -> bool {
        self.connect_tcp(server, timeout).is_ok()
    }

    /// Opens a TCP connection. The timeout applies to the handshake and to each read.
    fn connect_tcp(
        &self,
        server: impl Into<SocketAddr>,
        timeout: Duration,
    ) -> io::Result<TcpStream> {
        let server = server.into();
        let stream =
            self.as_netns().run(|| TcpStream::connect_timeout(&server, timeout)).unwrap()?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(stream)
    }

    /// Sends `count` ICMP echo requests with `payload` bytes each.
    fn ping(&self, address: IpAddr, count: u16, payload: usize) -> RoundTrips {
        ping::ping(self.as_netns(), address, count, payload, &Cancel::new()).unwrap()
    }

    /// Asserts that three ICMP echo requests with `payload` bytes each get replies.
    #[track_caller]
    fn assert_pings(&self, address: IpAddr, payload: usize) {
        assert_eq!(self.ping(address, 3, payload).lost(), 0, "{payload} bytes to {address}");
    }

    /// Waits until an ICMP echo request gets a reply.
    #[track_caller]
    fn wait_for_ping(&self, address: IpAddr) {
        wait_until(&format!("{} reaches {address}", self.path()), || self.can_ping(address));
    }

    /// Waits until three consecutive ICMP echo requests get replies.
    #[track_caller]
    fn wait_for_pings(&self, address: IpAddr) {
        let description = format!("{} reaches {address}", self.path());
        wait_until(&description, || self.ping(address, 3, 56).lost() == 0);
    }

    /// Whether a single ICMP echo request gets a reply.
    fn can_ping(&self, address: IpAddr) -> bool {
        self.ping(address, 1, 56).lost() == 0
    }
}

impl Namespace for Netns {
    fn as_netns(&self) -> &Netns {
        self
    }
}

impl Namespace for Container {
    fn as_netns(&self) -> &Netns {
        self.netns()
    }
}
