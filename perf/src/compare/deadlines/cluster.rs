//! How soon the hosts of a cluster learn of failures and recoveries.

use std::time::Duration;

use super::overlay;
use super::rig::Rig;
use crate::lab::Result;
use crate::lab::overlay::{Family, HostKind, Topology};
use crate::lab::switch::Switch;
use crate::lab::traffic::http::Server;

/// The time from the manager's crash until another host reports it dead.
pub(super) fn failure_detection_time(rig: &Rig<'_>) -> Result<Duration> {
    kill_manager(rig, &mut start_cluster(rig)?)
}

/// The time from the restarted manager's first packet until another host reports it alive.
pub(super) fn recovery_detection_time(rig: &Rig<'_>) -> Result<Duration> {
    let mut hosts = start_cluster(rig)?;
    kill_manager(rig, &mut hosts)?;
    let _switch =
        Switch::start(&rig.lab, hosts.host(0), rig.heddle, &config_without_peers(&hosts, 0))?;
    rig.time_to_reach(&hosts.pair(1, 0, Family::V4))?;
    wait_for_manager(rig, &hosts, "alive")
}

/// The time from a failed health check on the backend's host until another host reports it.
pub(super) fn health_propagation_time(rig: &Rig<'_>) -> Result<Duration> {
    let hosts = start_cluster(rig)?;
    let server = Server::start(hosts.container(1).netns(), 80, "backend")?;
    let create_command = "service create front --network web --vip 10.200.1.200 --port 80 --backend web-2 \
                  --health tcp,interval=100ms,timeout=100ms,rise=1,fall=2";
    rig.run_cli(hosts.api(0), create_command)?;
    let wait_for_health = |host, is_up| {
        rig.wait_until_shown(hosts.api(host), "services", &format!("\"is_up\":{is_up}"))
    };
    wait_for_health(1, true)?;
    // `heddle show services` on a remote host reports a backend's health only while the backend is
    // unhealthy.
    rig.wait_until_shown(hosts.api(0), "services", "\"health\":null")?;
    drop(server);
    wait_for_health(1, false)?;
    wait_for_health(0, false)
}

/// Starts a cluster of three hosts, with the first as its manager.
fn start_cluster(rig: &Rig<'_>) -> Result<Topology> {
    let mut hosts = overlay::start(rig, overlay::two_host_plan("udp").host(HostKind::Heddle, 1))?;
    let configs = [0, 1, 2].map(|host| config_without_peers(&hosts, host));
    for (switch, config) in hosts.switches().zip(configs) {
        switch.configure(&config)?;
        switch.reload()?;
    }
    rig.run_cli(hosts.api(0), "cluster init")?;
    let token = rig.run_cli(hosts.api(0), "cluster token")?;
    let join_command = format!("cluster join {token} {}", hosts.plan().host_address(0));
    for host in [1, 2] {
        rig.run_cli(hosts.api(host), &join_command)?;
        rig.time_to_reach(&hosts.pair(host, host - 1, Family::V4))?;
    }
    wait_for_manager(rig, &hosts, "alive")?;
    Ok(hosts)
}

/// A host's configuration file, truncated before its static peers and remote endpoints.
fn config_without_peers(hosts: &Topology, host: usize) -> String {
    hosts.configuration(host).split("[[peer]]").take(1).collect()
}

fn kill_manager(rig: &Rig<'_>, hosts: &mut Topology) -> Result<Duration> {
    hosts.take(0).map_or(Ok(()), Switch::kill)?;
    wait_for_manager(rig, hosts, "dead")
}

fn wait_for_manager(rig: &Rig<'_>, hosts: &Topology, state: &str) -> Result<Duration> {
    rig.wait(state, &mut || Ok(rig.show(hosts.api(1), "cluster")?["members"][0]["state"] == state))
}
