//! Runs scripts and TCP clients in one of the rig's network namespaces.

use std::net::{IpAddr, SocketAddr};

use derive_more::Display;
use vm::script;

use super::guest::AGENT;
use super::{Guest, eventually};

/// The number of short connections per check. The probability that one of four queues gets none is
/// below 1e-7.
const FLOWS: usize = 67;

/// Where a script runs; see the constructors in [`Guest`].
#[derive(Clone, Copy, Display)]
pub(crate) enum Shell<'a> {
    #[display("host")]
    Host(&'a Guest),
    #[display("{_1}")]
    Namespace(&'a Guest, &'static str),
    #[display("wire")]
    Wire(&'a Guest),
}

/// The number of SYNs and SYN-ACKs in [`Shell::check_tcp`]. They take the slow path if conntrack
/// has to track their connections.
pub(crate) const HANDSHAKES: u64 = 2 * (FLOWS as u64 + 1);

impl Shell<'_> {
    /// Returns the output of a script, and panics if any of its commands fails.
    #[track_caller]
    pub(crate) fn run(self, script: &str) -> String {
        match self.try_run(script) {
            Ok(output) => output,
            Err(error) => panic!("{error}"),
        }
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub(crate) fn wait_for(self, script: &str) -> String {
        eventually(|| self.try_run(script))
    }

    pub(crate) fn try_run(self, script: &str) -> Result<String, String> {
        let (Self::Host(guest) | Self::Namespace(guest, _) | Self::Wire(guest)) = self;
        guest.log_transcript(&format!("{self}$ {script}"));
        let outcome = match self {
            Self::Host(_) => guest.execute(script),
            Self::Namespace(_, name) => {
                let quoted = script.replace('\'', r"'\''");
                guest.execute(&format!("exec ip netns exec {name} dash -ec '{quoted}'"))
            }
            Self::Wire(_) => script::run(script).unwrap(),
        };
        let (success, output) = (outcome.success, outcome.output);
        guest.log_transcript(&format!("{} {output}", if success { "ok" } else { "FAILED" }));
        if success { Ok(output) } else { Err(format!("{self}$ {script}\n{output}")) }
    }

    /// Waits until an unfragmented IP packet of `bytes` reaches `address` and returns.
    #[track_caller]
    pub(crate) fn wait_for_ping(self, address: IpAddr, bytes: usize) {
        let payload_len = bytes - if address.is_ipv4() { 28 } else { 48 };
        self.wait_for(&format!("ping -n -q -c 1 -W 1 -M do -s {payload_len} {address}"));
    }

    /// Checks contents and source address of one bulk connection to an echo server, and of enough
    /// short ones to use every queue. No connection is retried.
    #[track_caller]
    pub(crate) fn check_tcp(self, address: IpAddr, port: u16) {
        let agent = if let Self::Wire(_) = self { AGENT } else { "vm-agent" };
        let exchange = format!("'{agent}' exchange {}", SocketAddr::new(address, port));
        self.run(&format!("{exchange} {FLOWS} 3001; {exchange} 1 1000003"));
    }
}
