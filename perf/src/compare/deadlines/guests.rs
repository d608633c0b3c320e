//! Traffic between two virtual machines, as a ratio to a Linux bridge with the same TAPs, and the
//! outage of a migration.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::Duration;

use dataplane::ids::MacAddr;

use super::Results;
use super::rig::{Rig, max_time};
use crate::lab::Result;
use crate::lab::bridge;
use crate::lab::guests::{Fabric, Site, StandIn};
use crate::lab::host::{Container, Lab};
use crate::lab::traffic::tcp::{self, Bulk};
use crate::lab::traffic::{Pair, udp};

const SUBNET: &str = "--subnet 10.0.9.0/24";
/// A rate of 0.95 of the bridge's.
const TIME_RATIO_TARGET: f64 = 1.052;
const MIGRATION_TARGET_MS: f64 = 1000.0;
/// The subjects alternate in slices of this length, so that other load affects both alike.
const SLICE: Duration = Duration::from_millis(200);

pub(super) fn measure(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    compare_with_bridge(rig, results)?;
    for fabric in Fabric::ALL {
        let outage = migration_outage(rig, *fabric)?;
        results.add_time(
            &format!("first reply after a migration, {fabric}"),
            outage,
            Some(MIGRATION_TARGET_MS),
        );
    }
    Ok(())
}

fn compare_with_bridge(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    let (lab, cancel) = (&rig.lab, rig.lab.cancel());
    let site = Site::start(lab, rig.heddle, Fabric::Lan, 1)?;
    site.run(0, &format!("network create vms {SUBNET}"))?;
    let on_heddle = [add_guest(lab, &site, 0, 11)?, add_guest(lab, &site, 0, 12)?];
    let host = bridge::connect(lab, "bridge", 1500, &[])?;
    let on_bridge = [start_guest(lab, &host, 21)?, start_guest(lab, &host, 22)?];
    host.run("ip", "link set hdv-vm21 up master br0; link set hdv-vm22 up master br0")?;
    let pairs = [pair(&on_heddle, 12), pair(&on_bridge, 22)];
    pairs.iter().try_for_each(|pair| rig.time_to_reach(pair).map(drop))?;

    let slices = if results.is_quick { 1 } else { 15 };
    let mut compare = |workload, rate: &dyn Fn(&Pair<'_>) -> Result<f64>| -> Result<()> {
        let ratios = (0..slices).map(|_| Ok(rate(&pairs[1])? / rate(&pairs[0])?));
        let mut ratios = ratios.collect::<Result<Vec<f64>>>()?;
        ratios.sort_by(f64::total_cmp);
        results.add(
            workload,
            ("time, to a Linux bridge", "×"),
            ratios[slices / 2],
            Some(TIME_RATIO_TARGET),
        );
        Ok(())
    };
    for (workload, streams) in [("TCP, one stream", 1), ("TCP, four streams", 4)] {
        let plan = Bulk::throughput(streams, SLICE);
        compare(workload, &|pair| Ok(tcp::bulk(pair, &plan, cancel)?.bits_per_second()))?;
    }
    compare("round trips", &|pair| Ok(udp::round_trips(pair, 64, SLICE, cancel)?.received as f64))
}

/// The longer of two outages for a guest on the first host: another one leaves that host, and
/// returns.
fn migration_outage(rig: &Rig<'_>, fabric: Fabric) -> Result<Duration> {
    let lab = Lab::new(rig.lab.cancel().clone())?;
    let site = Site::start(&lab, rig.heddle, fabric, 2)?;
    site.create_network(SUBNET)?;
    let mut guests = [add_guest(&lab, &site, 0, 11)?, add_guest(&lab, &site, 0, 12)?];
    site.prepare_move("vm11", 0, 1)?;
    site.prepare_move("vm12", 0, 1)?;
    rig.time_to_reach(&pair(&guests, 12))?;
    max_time([1, 0], |host| {
        // The time that a hypervisor takes to copy a guest's memory.
        thread::sleep(Duration::from_secs(2));
        guests[1].migrate(&site.hosts[host])?;
        rig.time_to_reach(&pair(&guests, 12))
    })
}

fn add_guest(lab: &Lab, site: &Site<'_>, host: usize, number: u8) -> Result<StandIn> {
    let (mac, address) = addresses(number);
    site.run(
        host,
        &format!("guest create vm{number} --network vms --mac {mac} --address {address}"),
    )?;
    start_guest(lab, &site.hosts[host], number)
}

fn start_guest(lab: &Lab, host: &Container, number: u8) -> Result<StandIn> {
    let (mac, address) = addresses(number);
    let mut guest = StandIn::create(lab, &format!("vm{number}"), mac)?;
    guest.run("ip", &format!("address add {address}/24 dev eth0"))?;
    guest.attach(host, 1)?;
    Ok(guest)
}

fn addresses(number: u8) -> (MacAddr, IpAddr) {
    (MacAddr([0x52, 0x54, 0, 0, 0, number]), Ipv4Addr::new(10, 0, 9, number).into())
}

fn pair([client, server]: &[StandIn; 2], server_number: u8) -> Pair<'_> {
    Pair { client: client.netns(), server: server.netns(), address: addresses(server_number).1 }
}
