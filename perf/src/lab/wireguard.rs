//! Baseline: two hosts joined by wireguard-go, configured through its control socket.
//!
//! Traffic runs in the hosts' own namespaces, so it crosses no veth or bridge on its way to the
//! tunnel.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use super::bridge::Member;
use super::daemon::Daemon;
use super::host::{Container, Lab};
use super::peers::NETWORK;
use super::process;
use super::traffic::Pair;
use super::underlay::{Fabric, Underlay};
use super::{Error, Result};

pub(crate) const WIREGUARD_GO: &str = "wireguard-go";

const PORT: u16 = 51_820;
/// The MTU that wg-quick chooses for an underlay of 1,500 bytes.
const MTU: u32 = 1420;

/// Private and public keys: the published ones of RFC 7748, 6.1. The traffic stays on this machine.
const KEY_PAIRS: [[&str; 2]; 2] = [
    [
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ],
    [
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ],
];

/// Both hosts and their tunnel.
pub(crate) struct Tunnel {
    hosts: [Container; 2],
    /// Each host's daemon and control socket.
    daemons: Vec<(Daemon, PathBuf)>,
}

impl Tunnel {
    pub(crate) fn start(lab: &Lab, name: &str, underlay: Underlay) -> Result<Self> {
        process::require_program(WIREGUARD_GO)?;
        let hosts = lab.two_containers(name)?;
        Fabric::join(lab, name, underlay, &hosts.each_ref())?;
        let mut tunnel = Self { hosts, daemons: Vec::new() };
        (0..2).try_for_each(|host| tunnel.start_daemon(lab, underlay, host))?;
        Ok(tunnel)
    }

    pub(crate) fn pair(&self) -> Pair<'_> {
        let [client, server] = self.hosts.each_ref().map(Container::netns);
        Pair { client, server, address: NETWORK.member_ips(1)[0] }
    }

    fn start_daemon(&mut self, lab: &Lab, underlay: Underlay, number: u8) -> Result<()> {
        let (local, remote) = (usize::from(number), usize::from(1 - number));
        // The socket's directory is fixed and shared by all namespaces, so the name has to be
        // unique.
        let device = format!("hdl{}-{number}", std::process::id());
        let socket = PathBuf::from(format!("/var/run/wireguard/{device}.sock"));
        let mut command = Command::new(WIREGUARD_GO);
        command.args(["--foreground", &device]);
        let host = &self.hosts[local];
        let daemon = Daemon::spawn(lab, host.netns(), command)?;
        let (daemon, socket) = self.daemons.push_mut((daemon, socket));
        daemon.wait_for_file(socket)?;
        let endpoint = SocketAddr::new(underlay.address(remote), PORT);
        let request = format!(
            "set=1\nprivate_key={}\nlisten_port={PORT}\npublic_key={}\nendpoint={endpoint}\n\
             allowed_ip=0.0.0.0/0\nallowed_ip=::/0\n\n",
            KEY_PAIRS[local][0], KEY_PAIRS[remote][1]
        );
        let config_result =
            UnixStream::connect(&*socket).and_then(|stream| send_request(stream, &request));
        config_result.map_err(|e| Error::file_io("configure", socket, e))?;
        Member { container: host, device: &device, addresses: &NETWORK.addresses(number) }
            .configure_device(MTU)
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        for (_, socket) in &self.daemons {
            // A daemon that failed to start has no control socket, so errors are ignored.
            let _ = fs::remove_file(socket);
        }
    }
}

fn send_request(mut stream: UnixStream, request: &str) -> io::Result<()> {
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response)?;
    match response.trim() {
        "errno=0" => Ok(()),
        other => Err(io::Error::other(format!("the response is {other:?}"))),
    }
}
