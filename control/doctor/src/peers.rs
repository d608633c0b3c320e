//! Checks the control connections, the VXLAN and ESP tunnels and the path MTU to each peer. A check
//! passes only if a probe was answered.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use config::Seed;
use netdev::netlink::{Link, Netlink};
use protocols::path_probe::{Outcome, Path, PathResult};

use crate::{Check, Daemon, Peer, Setup, join_all, probes};

struct ProbeResults<'a> {
    /// Probe results, keyed by peer name and whether the path is encrypted; or the reason that no
    /// probes were sent.
    paths: Result<HashMap<(&'a str, bool), &'a PathResult>, &'a str>,
    /// For each address that answers ICMP echo: whether it also answers requests of the full MTU.
    echo_results: HashMap<IpAddr, bool>,
    tcp_results: HashMap<SocketAddr, io::Result<()>>,
    vxlan_port: u16,
    daemon_runs: bool,
}

pub(crate) async fn check(setup: &Setup, daemon: &Daemon) -> Vec<Check> {
    let seeds = setup.seeds.iter().filter_map(|seed| match seed {
        Seed::Address(address) if Some(address.ip()) != setup.underlay => Some(*address),
        _ => None,
    });
    // Bind to the underlay address only for the key exchange port, as the daemon does.
    let cluster_addrs = setup.peers.iter().filter_map(|peer| peer.cluster).chain(seeds.clone());
    let key_addrs =
        setup.peers.iter().filter_map(|peer| Some((setup.underlay, peer.key_exchange?)));
    let connect = |(source, to)| async move { (to, probes::connect(source, to).await) };
    let connections = join_all(cluster_addrs.map(|to| (None, to)).chain(key_addrs).map(connect));
    let (paths, echo_results) =
        tokio::join!(probe_paths(setup, daemon), ping_all_peers(setup, daemon));
    let paths = paths.as_deref().map_err(String::as_str);
    let results = ProbeResults {
        paths: paths.map(|paths| paths.iter().map(|path| (path.key(), path)).collect()),
        echo_results,
        tcp_results: connections.await.into_iter().collect(),
        vxlan_port: setup.vxlan_port,
        daemon_runs: daemon.is_running(),
    };
    let mut checks: Vec<_> =
        seeds.map(|to| results.check_tcp(Check::new("cluster", to), to)).collect();
    for seed in &setup.seeds {
        if let Seed::Name(name, _) = seed {
            checks.push(Check::new("cluster", name).skip("a manager is checked by address only"));
        }
    }
    checks.extend(setup.peers.iter().flat_map(|peer| results.check_peer(peer)));
    checks
}

async fn probe_paths(setup: &Setup, daemon: &Daemon) -> Result<Vec<PathResult>, String> {
    let paths = match daemon {
        Daemon::Running(results) => return results.clone(),
        Daemon::Inaccessible => return Err("probes need access to heddle's API".to_owned()),
        Daemon::Stopped(paths) => paths,
    };
    // Only cleartext overlays with a configured VNI can be probed: allocated VNIs are in the state
    // store, which is not read here.
    let is_usable = |path: &&Path| {
        let overlay = path.network().spec.overlay.as_ref();
        overlay.is_some_and(|overlay| !overlay.encrypted && overlay.vni.is_some())
    };
    let paths: Vec<_> = paths.iter().filter(is_usable).cloned().collect();
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let address = setup.underlay.ok_or("the underlay has no address")?;
    if has_xdp_program(setup) == Some(true) {
        return Err("an XDP program on the underlay may drop the answers; start heddle".to_owned());
    }
    let local = SocketAddr::new(address, setup.vxlan_port);
    probes::vxlan(local, paths).await.map_err(|error| {
        let is_port_in_use = error.kind() == ErrorKind::AddrInUse;
        let hint = if is_port_in_use { "; run as root, or start heddle" } else { "" };
        format!("cannot probe from {local}: {error}{hint}")
    })
}

/// Whether the underlay device, or a device below it, has an XDP program. A program left by a
/// stopped heddle would drop probe replies.
fn has_xdp_program(setup: &Setup) -> Option<bool> {
    let underlay_name = &setup.devices.iter().find(|device| device.kind == "underlay")?.name;
    let mut netlink = Netlink::open().ok()?;
    let links = netlink.links().ok()?;
    let mut pending_links: Vec<_> =
        links.iter().filter(|link| link.name == *underlay_name).collect();
    while let Some(link) = pending_links.pop() {
        if netlink.xdp(link.index).ok()?.is_some() {
            return Some(true);
        }
        let lower_index = link.lower.filter(|_| link.vlan.is_some());
        let is_lower_device =
            |other: &&Link| other.master == Some(link.index) || Some(other.index) == lower_index;
        pending_links.extend(links.iter().filter(is_lower_device));
    }
    Some(false)
}

/// Pings the peers, unless a daemon runs and does so itself. Returns, for each peer that replies,
/// whether it also replies to full-MTU requests. The result is empty without `CAP_NET_RAW`.
async fn ping_all_peers(setup: &Setup, daemon: &Daemon) -> HashMap<IpAddr, bool> {
    let echo_params = setup.underlay.zip(setup.peers.first()).filter(|_| !daemon.is_running());
    let Some((source, first_peer)) = echo_params else { return HashMap::new() };
    let addresses = setup.peers.iter().map(|peer| peer.address);
    let peers: Vec<_> = addresses.filter(|address| !address.is_unspecified()).collect();
    probes::ping_peers(source, &peers, first_peer.underlay_mtu).await.unwrap_or_default()
}

impl ProbeResults<'_> {
    fn check_peer(&self, peer: &Peer) -> Vec<Check> {
        let new_check = |check| Check::new(check, &peer.name);
        if peer.address.is_unspecified() {
            return vec![new_check("peer").skip("its address is not known: see `heddle status`")];
        }
        let gossip_check = |is_alive| match is_alive {
            true => new_check("gossip").ok("alive, as seen directly or through other members"),
            false => new_check("gossip").fail(
                "does not answer gossip",
                "start heddle there, and allow the cluster's UDP port in both directions",
            ),
        };
        // A peer that shares only encrypted networks needs no cleartext VXLAN.
        let has_vxlan = !peer.is_encrypted || self.path_result(peer, false).is_some();
        let checks = [
            peer.cluster.map(|to| self.check_tcp(new_check("cluster"), to)),
            peer.is_alive.map(gossip_check),
            peer.key_exchange.map(|to| self.check_tcp(new_check("keys"), to)),
            has_vxlan.then(|| self.check_tunnel(new_check("vxlan"), peer, false)),
            peer.is_encrypted.then(|| self.check_tunnel(new_check("esp"), peer, true)),
            Some(self.check_mtu(new_check("mtu"), peer)),
        ];
        checks.into_iter().flatten().collect()
    }

    fn path_result<'a>(&'a self, peer: &'a Peer, encrypted: bool) -> Option<&'a PathResult> {
        let paths: &HashMap<(&'a str, bool), &'a PathResult> = self.paths.as_ref().ok()?;
        paths.get(&(&*peer.name, encrypted)).copied()
    }

    fn check_tcp(&self, check: Check, to: SocketAddr) -> Check {
        let advice = format!("allow TCP port {} between the hosts", to.port());
        match &self.tcp_results[&to] {
            Ok(()) => check.ok(format!("{to} accepts TCP connections")),
            Err(error) if probes::is_local_resource_error(error) => check.skip(error),
            // A refused connection is expected during first setup, when the peer may not run heddle
            // yet either.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => check.problem(
                self.daemon_runs,
                format!("{to} refuses TCP connections"),
                format!("start heddle there, or {advice}"),
            ),
            Err(error) => check.fail(format!("cannot connect to {to}: {error}"), advice),
        }
    }

    fn check_tunnel(&self, check: Check, peer: &Peer, encrypted: bool) -> Check {
        let route_advice = format!("check the underlay and `ip route get {}`", peer.address);
        if let Some(reason) = &peer.unreachable {
            return check.fail(reason, route_advice);
        }
        let Some(PathResult { network, outcome, .. }) = self.path_result(peer, encrypted) else {
            return check.skip(match self.paths {
                Err(reason) => reason,
                Ok(_) if self.daemon_runs => NO_SHARED_NETWORK,
                Ok(_) if encrypted => "ESP probes need the keys of a running heddle",
                Ok(_) => NO_CONFIGURED_NETWORK,
            });
        };
        let advice = match encrypted {
            true => "allow UDP port 4500, or IP protocol 50, in both directions".to_owned(),
            false => format!("allow UDP port {} in both directions", self.vxlan_port),
        };
        let timeout_detail = format!("no probe in network `{network}` is answered");
        match outcome {
            Outcome::FullSize | Outcome::ShortOnly => {
                check.ok(format!("probes in network `{network}` pass in both directions"))
            }
            Outcome::Lost => check.fail(
                timeout_detail,
                format!("{advice}; the peer must run with the same VNI and this host's endpoints"),
            ),
            Outcome::Unconfirmed => check.warn(
                format!(
                    "frames arrive from the peer, but {timeout_detail}, which only heddle can do"
                ),
                format!("if the peer runs heddle, {advice}"),
            ),
            Outcome::Rejected => check
                .warn("the peer's port is unreachable", format!("start heddle there, or {advice}")),
            Outcome::NoRoute => check.fail("there is no route or next hop", route_advice),
            Outcome::NoSa => check.fail(
                format!("no SA: {}", peer.key_failure.as_deref().unwrap_or("no keys are in force")),
                "check the key exchange port, and the fingerprints on both hosts",
            ),
        }
    }

    /// Checks the path MTU to a peer, from the probes sent through the tunnel or, if there are
    /// none, from ICMP echo.
    fn check_mtu(&self, check: Check, peer: &Peer) -> Check {
        let widest_path_with = |outcome| {
            let paths =
                [false, true].into_iter().filter_map(|encrypted| self.path_result(peer, encrypted));
            paths.filter(|path| path.outcome == outcome).max_by_key(|path| path.mtu)
        };
        let mtu = peer.underlay_mtu;
        let low_mtu = peer.path_mtu.filter(|&n| n < peer.underlay_mtu);
        let fix = match low_mtu {
            Some(path) => {
                format!("raise the path's MTU, or set underlay.mtu = {path} on all hosts")
            }
            None => "raise the path's MTU, or lower underlay.mtu on all hosts".to_owned(),
        };
        if let Some(PathResult { network, mtu, .. }) = widest_path_with(Outcome::ShortOnly) {
            let detail =
                format!("packets of {mtu} bytes in network `{network}` do not reach the peer");
            return check.fail(detail, fix);
        }
        if let Some(PathResult { network, mtu, .. }) = widest_path_with(Outcome::FullSize) {
            return check
                .ok(format!("packets of {mtu} bytes in network `{network}` reach the peer"));
        }
        let daemon_mtu_ok = peer.path_mtu.map(|_| low_mtu.is_none());
        match daemon_mtu_ok.or_else(|| self.echo_results.get(&peer.address).copied()) {
            Some(true) => check.ok(format!("ICMP echo of {mtu} bytes passes")),
            // A site cannot change its line, such as one with PPPoE.
            Some(false)
                if let Some(path) = low_mtu
                    && peer.is_encrypted
                    && peer.cluster.is_none() =>
            {
                check.warn(format!("the path carries only {path} bytes, to which TCP adapts"), fix)
            }
            Some(false) => check.fail(format!("ICMP echo of {mtu} bytes is lost"), fix),
            None => check.skip("there is no answer to a tunnel probe or to ICMP echo"),
        }
    }
}

const NO_SHARED_NETWORK: &str = "probes need a network with a gateway and endpoints on both hosts";
const NO_CONFIGURED_NETWORK: &str =
    "probes need a network with a `vni`, a gateway and endpoints on both hosts in the file";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Status::{self, Failed, Skipped, Warning};

    /// Runs the checks of one peer, and returns the statuses of its `vxlan` and `mtu` checks.
    fn peer_statuses(outcome: Option<Outcome>, path_mtu: Option<u16>) -> Vec<Status> {
        let peer = Peer {
            name: "b".to_owned(),
            address: [192, 0, 2, 12].into(),
            is_encrypted: false,
            key_exchange: None,
            key_failure: None,
            cluster: None,
            is_alive: None,
            path_mtu,
            underlay_mtu: 1500,
            unreachable: None,
        };
        let path = outcome.map(|outcome| {
            let (peer, network) = ("b".to_owned(), "far".to_owned());
            PathResult { peer, network, encrypted: false, mtu: 1450, outcome }
        });
        let paths = Ok(path.iter().map(|path| (path.key(), path)).collect());
        let (echo_results, tcp_results) = Default::default();
        let results =
            ProbeResults { paths, echo_results, tcp_results, vxlan_port: 4789, daemon_runs: true };
        results.check_peer(&peer).iter().map(|check| check.status).collect()
    }

    #[test]
    fn tunnel_check_passes_only_if_a_probe_is_answered() {
        assert_eq!(peer_statuses(None, None), [Skipped, Skipped]);
        assert_eq!(peer_statuses(Some(Outcome::Lost), None), [Failed, Skipped]);
        assert_eq!(peer_statuses(Some(Outcome::Unconfirmed), None), [Warning, Skipped]);
        assert_eq!(peer_statuses(Some(Outcome::FullSize), None), [Status::Ok, Status::Ok]);
    }

    #[test]
    fn mtu_check_prefers_tunnel_probes_to_icmp_echo() {
        assert_eq!(peer_statuses(None, Some(1500)), [Skipped, Status::Ok]);
        assert_eq!(peer_statuses(None, Some(1400)), [Skipped, Failed]);
        assert_eq!(peer_statuses(Some(Outcome::ShortOnly), Some(1500)), [Status::Ok, Failed]);
    }
}
