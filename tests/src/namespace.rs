//! Programs, sockets and `/proc` files in a network namespace.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::process::{Command, Output};
use std::time::Duration;

use netdev::netlink::{self, Netlink};
use netdev::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::Container;
use perf::lab::traffic::{RoundTrips, ping};

use crate::process::checked_stdout;

/// Operations inside a network namespace.
pub trait Namespace {
    /// The namespace itself.
    fn as_netns(&self) -> &Netns;

    /// Another handle to the namespace, which does not borrow the testbed.
    fn reopen(&self) -> Netns {
        Netns::open(self.as_netns().path()).unwrap()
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

    /// Reads a file of the namespace's `/proc/net`.
    fn proc_net(&self, file: &str) -> String {
        let read = || fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        self.as_netns().run(read).unwrap().unwrap()
    }

    /// Writes a setting below `/proc/sys/net`.
    fn set_sysctl(&self, name: &str, value: &str) {
        self.as_netns().run(|| fs::write(format!("/proc/sys/net/{name}"), value)).unwrap().unwrap();
    }

    /// Calls `change` with an rtnetlink socket and the index of a device.
    fn change_link<R: Send>(
        &self,
        device: &str,
        change: impl FnOnce(&mut Netlink, u32) -> Result<R, netlink::Error> + Send,
    ) -> R {
        let apply = || {
            let mut netlink = Netlink::open()?;
            let index = netlink.link(device)?.expect(device).index;
            change(&mut netlink, index)
        };
        self.as_netns().run(apply).unwrap().unwrap()
    }

    /// Opens a UDP socket.
    fn bind_udp(&self, address: impl ToSocketAddrs + Send) -> UdpSocket {
        self.as_netns().run(|| UdpSocket::bind(address)).unwrap().unwrap()
    }

    /// Opens a UDP socket that is connected to `server`, and so receives from no other address.
    fn connect_udp(&self, server: SocketAddr, read_timeout: Duration) -> UdpSocket {
        let socket = self.bind_udp(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
        socket.set_read_timeout(Some(read_timeout)).unwrap();
        socket.connect(server).unwrap();
        socket
    }

    /// Opens a TCP listener.
    fn listen(&self, address: impl ToSocketAddrs + Send) -> TcpListener {
        self.as_netns().run(|| TcpListener::bind(address)).unwrap().unwrap()
    }

    /// Whether a TCP handshake completes in time.
    fn can_connect(&self, server: impl Into<SocketAddr>, timeout: Duration) -> bool {
        let server = server.into();
        self.as_netns().run(|| TcpStream::connect_timeout(&server, timeout)).unwrap().is_ok()
    }

    /// Sends `count` ICMP echo requests with `payload` bytes each.
    fn ping(&self, address: IpAddr, count: u16, payload: usize) -> RoundTrips {
        ping::ping(self.as_netns(), address, count, payload, &Cancel::new()).unwrap()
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
