//! Measures how long an encrypted link to a host behind NAT is interrupted. That host sends only
//! keepalives, which is the slowest case.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use super::overlay::{start, two_host_plan};
use super::probe::Probe;
use super::rig::{Rig, STOP_METHODS, max_time};
use crate::lab::Result;
use crate::lab::overlay::{Encryption, Family, Plan, Topology};
use crate::lab::switch::Switch;

pub(super) const SAME_ADDRESS: [Ipv4Addr; 2] = [FIRST_ADDRESS; 2];
pub(super) const OTHER_ADDRESS: [Ipv4Addr; 2] = [Ipv4Addr::new(198, 51, 100, 102), FIRST_ADDRESS];

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 101);
const FIRST_PORT: u16 = 20_000;
const CHANGES: u16 = 6;
const OFFICE: usize = 0;
const SERVER: usize = 1;

/// The longest gap in a flow to the host behind NAT, whose mapping is replaced several times, with
/// each of `addresses` in turn. Each change follows the previous recovery at once, so it waits for
/// a whole keepalive interval.
pub(super) fn remapping_time(rig: &Rig<'_>, addresses: [Ipv4Addr; 2]) -> Result<Duration> {
    let hosts = start_behind_nat(rig)?;
    let probe = Probe::start(rig, &hosts.pair(SERVER, OFFICE, Family::V4))?;
    max_time(
        addresses.into_iter().cycle().zip(FIRST_PORT + 1..=FIRST_PORT + CHANGES),
        |(address, port)| {
            let started = Instant::now();
            hosts.wire().set_nat(OFFICE, SocketAddrV4::new(address, port))?;
            // Datagrams that passed the old mapping may still be queued.
            std::thread::sleep(Duration::from_millis(100));
            probe.longest_gap(rig, started)
        },
    )
}

/// The time from the start of the reachable host until its packets reach the host behind NAT.
pub(super) fn restart_time(rig: &Rig<'_>) -> Result<Duration> {
    let mut hosts = start_behind_nat(rig)?;
    max_time(STOP_METHODS, |shutdown| {
        hosts.take(SERVER).map_or(Ok(()), shutdown)?;
        let started = Instant::now();
        launch_server(rig, &mut hosts)?;
        rig.time_to_reach(&hosts.pair(SERVER, OFFICE, Family::V4)).map(|_| started.elapsed())
    })
}

fn start_behind_nat(rig: &Rig<'_>) -> Result<Topology> {
    let mut plan = Plan { encryption: Some(Encryption::Agreed), ..two_host_plan("udp") };
    plan.underlay.routed = true;
    let mut hosts = start(rig, plan)?;
    for host in [OFFICE, SERVER] {
        hosts.take(host).map_or(Ok(()), Switch::stop)?;
    }
    hosts.wire().set_nat(OFFICE, SocketAddrV4::new(FIRST_ADDRESS, FIRST_PORT))?;
    launch_server(rig, &mut hosts)?;
    hosts.launch(&rig.lab, rig.heddle, OFFICE)?;
    rig.time_to_reach(&hosts.pair(SERVER, OFFICE, Family::V4))?;
    Ok(hosts)
}

/// Starts the reachable host without its peer's address.
fn launch_server(rig: &Rig<'_>, hosts: &mut Topology) -> Result<()> {
    let address = format!("address = \"{}\"\n", hosts.plan().host_address(OFFICE));
    let toml = hosts.configuration(SERVER).replace(&address, "");
    hosts.launch_with_config(&rig.lab, rig.heddle, SERVER, &toml)
}
