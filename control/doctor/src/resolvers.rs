//! Parses `/etc/resolv.conf`, and queries each upstream DNS server.

use std::io;
use std::net::SocketAddr;

use protocols::dns::ResolvConf;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::{Check, PROBE_TIMEOUT, Setup, join_all};

/// A recursive query for the name servers of the root zone (RFC 1035, 4.1), which resolvers have
/// cached and which reveals nothing about the host.
const ROOT_NS_QUERY: [u8; 17] = [0x68, 0x64, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
const QUERY_ATTEMPTS: u32 = 3;
const MAX_REPORTED_LINES: usize = 16;

pub(crate) async fn check(setup: &Setup) -> Vec<Check> {
    let network_upstreams = || setup.networks.iter().map(|network| network.upstreams.as_ref());
    let mut checks = Vec::new();
    let mut servers = Vec::new();
    // If no network exists yet, resolv.conf is still checked, because new networks use its servers
    // by default.
    if setup.networks.is_empty() || network_upstreams().any(|upstreams| upstreams.is_none()) {
        let file_check = || Check::new("resolver", ResolvConf::PATH);
        match ResolvConf::read(ResolvConf::PATH) {
            Ok(conf) => {
                let bad_lines = conf.unusable.iter().take(MAX_REPORTED_LINES);
                checks.extend(
                    bad_lines.map(|line| file_check().warn(line, "correct or remove the line")),
                );
                servers = conf.servers;
            }
            Err(error) => checks.push(file_check().skip(error)),
        }
    }
    let file_servers = servers.clone();
    let upstream_lists: Vec<_> =
        network_upstreams().flatten().chain([&file_servers]).map(Vec::as_slice).collect();
    for server in network_upstreams().flatten().flatten() {
        if !servers.contains(server) {
            servers.push(*server);
        }
    }
    let responses = join_all(servers.iter().copied().map(query_rcode)).await;
    let results = || servers.iter().copied().zip(&responses);
    let working_servers = results().filter(|(_, response)| matches!(response, Ok(0 | 3)));
    let working_servers: Vec<_> = working_servers.map(|(server, _)| server).collect();
    checks.extend(results().map(|(server, response)| {
        check_response(server, response, is_fallback(server, &upstream_lists, &working_servers))
    }));
    checks
}

/// Whether a `working` DNS server precedes `server` in every list of upstream servers that contains
/// `server`.
fn is_fallback(server: SocketAddr, lists: &[&[SocketAddr]], working: &[SocketAddr]) -> bool {
    lists.iter().filter(|list| list.contains(&server)).all(|list| {
        list.iter().take_while(|other| **other != server).any(|earlier| working.contains(earlier))
    })
}

fn check_response(server: SocketAddr, response: &io::Result<u8>, is_fallback: bool) -> Check {
    let check = Check::new("resolver", server);
    let fix = "repair the server, or remove it from /etc/resolv.conf or from dns.upstreams";
    match response {
        // NOERROR and NXDOMAIN.
        Ok(0 | 3) => check.ok("answers queries"),
        Ok(code) => {
            let code = match code {
                2 => "SERVFAIL".to_owned(),
                5 => "REFUSED".to_owned(),
                other => format!("RCODE {other}"),
            };
            check.warn(format!("answers {code} for the root zone; public names may fail"), fix)
        }
        Err(error) if is_fallback => {
            check.warn(format!("does not answer, but an earlier server does: {error}"), fix)
        }
        Err(error) => check.fail(format!("does not answer: {error}"), fix),
    }
}

async fn query_rcode(server: SocketAddr) -> io::Result<u8> {
    let socket = UdpSocket::bind((config::service::unspecified(server.is_ipv4()), 0)).await?;
    socket.connect(server).await?;
    for _ in 0..QUERY_ATTEMPTS {
        socket.send(&ROOT_NS_QUERY).await?;
        if let Ok(response) = timeout(PROBE_TIMEOUT / QUERY_ATTEMPTS, receive_rcode(&socket)).await
        {
            return response;
        }
    }
    Err(socket.take_error()?.unwrap_or_else(|| io::ErrorKind::TimedOut.into()))
}

async fn receive_rcode(socket: &UdpSocket) -> io::Result<u8> {
    let mut header = [0; 12];
    loop {
        let length = socket.recv(&mut header).await?;
        let is_response = header[2] & 0x80 != 0;
        if length == header.len() && header[..2] == ROOT_NS_QUERY[..2] && is_response {
            return Ok(header[3] & 0x0f);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_server_is_a_fallback_only_if_a_working_server_precedes_it_in_every_list() {
        let [good, dead] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 53)));
        assert!(is_fallback(dead, &[&[good, dead], &[good]], &[good]));
        assert!(!is_fallback(dead, &[&[dead, good]], &[good]));
        assert!(!is_fallback(dead, &[&[good, dead], &[dead]], &[good]));
        assert!(!is_fallback(dead, &[&[good, dead]], &[]));
    }
}
