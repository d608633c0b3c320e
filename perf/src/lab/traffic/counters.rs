//! Reads a namespace's kernel counters of retransmissions and checksum errors.

use std::fs;
use std::ops::Sub;

use netdev::netns::{self, Netns};
use serde::Serialize;

/// Counters of a namespace, from `/proc/net/snmp` (RFC 4022 and RFC 4113 by name).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Counters {
    /// TCP retransmissions, over IPv4 and IPv6.
    pub tcp_retransmissions: u64,
    /// TCP segments received with a wrong checksum, over IPv4 and IPv6.
    pub tcp_checksum_errors: u64,
    /// UDP datagrams received with a wrong checksum, over IPv4.
    pub udp_checksum_errors: u64,
}

impl Counters {
    /// Reads the counters of a namespace.
    pub fn of(netns: &Netns) -> Result<Self, netns::Error> {
        // Use `/proc/thread-self`, because `/proc/net` shows the network namespace of the process's
        // main thread.
        let read = || fs::read_to_string("/proc/thread-self/net/snmp").unwrap_or_default();
        Ok(Self::parse(&netns.run(read)?))
    }

    fn parse(text: &str) -> Self {
        Self {
            tcp_retransmissions: snmp_counter(text, "Tcp:", "RetransSegs"),
            tcp_checksum_errors: snmp_counter(text, "Tcp:", "InCsumErrors"),
            udp_checksum_errors: snmp_counter(text, "Udp:", "InCsumErrors"),
        }
    }
}

impl Sub for Counters {
    type Output = Self;

    /// The difference between two readings.
    fn sub(self, earlier: Self) -> Self {
        let subtract = u64::saturating_sub;
        Self {
            tcp_retransmissions: subtract(self.tcp_retransmissions, earlier.tcp_retransmissions),
            tcp_checksum_errors: subtract(self.tcp_checksum_errors, earlier.tcp_checksum_errors),
            udp_checksum_errors: subtract(self.udp_checksum_errors, earlier.udp_checksum_errors),
        }
    }
}

/// The TCP segments that a namespace has received, and those of them that were out of order.
pub(crate) fn segment_counts(netns: &Netns) -> Result<[u64; 2], netns::Error> {
    let read =
        |file| fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    let text = netns.run(|| read("snmp") + &read("netstat"))?;
    Ok([snmp_counter(&text, "Tcp:", "InSegs"), snmp_counter(&text, "TcpExt:", "TCPOFOQueue")])
}

/// Reads a counter from the text of `/proc/net/snmp`, which has a line of names and a line of
/// values per protocol. Zero if it is missing.
fn snmp_counter(text: &str, protocol: &str, name: &str) -> u64 {
    let mut lines = text.lines().filter(|line| line.starts_with(protocol));
    let (names, values) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let mut pairs = names.split_whitespace().zip(values.split_whitespace());
    pairs.find(|(key, _)| *key == name).and_then(|(_, v)| v.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snmp_counters_are_parsed_by_name_and_subtracted() {
        netdev::require_root!();
        let text = "Ip: A B\nIp: 1 2\n\
                    Tcp: RetransSegs InErrs InCsumErrors\nTcp: 5 6 7\n\
                    Udp: InCsumErrors\nUdp: 9\n";
        let counters = Counters::parse(text);
        let earlier =
            Counters { tcp_retransmissions: 2, tcp_checksum_errors: 0, udp_checksum_errors: 10 };
        let expected =
            Counters { tcp_retransmissions: 3, tcp_checksum_errors: 7, udp_checksum_errors: 0 };
        assert_eq!(counters - earlier, expected);
        let current = Counters::of(&Netns::current().unwrap()).unwrap();
        assert_eq!(current - current, Counters::default());
    }
}
