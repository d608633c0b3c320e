//! Connectivity after a crash, and after another program has changed heddle's device.

use tests::{End, Plan, greeter};

use super::probe::Source::Address;
use super::probe::{Probe, probe};
use super::site::{HOST, OUTSIDE, PORT, Site, address, gateway};

#[test]
fn an_egress_connection_survives_a_crash() {
    let mut site = start();
    let mut streams = site.open_streams(&[("a", "outside", OUTSIDE)]);
    site.world.restart(End::Killed);
    site.check(&every_path());
    streams.iter_mut().for_each(greeter::speak);
}

/// udev changes the MAC address of new devices, and network managers set unknown ones down.
#[test]
fn changes_to_the_hosts_device_are_repaired() {
    let mut site = start();
    for change in ["address 02:00:00:00:67:67", "down"] {
        for device in ["heddle-out", "br-hd-web"] {
            println!("after `ip link set {device} {change}`");
            site.run("host", &format!("ip link set {device} {change}"));
            site.check(&every_path());
        }
    }
}

fn start() -> Site {
    let mut site = Site::start(Plan::pair(""));
    site.publish("a", None, 8080);
    site.check(&every_path());
    site
}

fn every_path() -> [Probe; 4] {
    [
        probe("host", address(1, 2), PORT).reaches("a", Address(gateway(1))),
        probe("a", gateway(1), PORT).reaches("host", Address(address(1, 2))),
        probe("a", OUTSIDE, PORT).reaches("outside", Address(HOST)),
        probe("outside", HOST, 8080).reaches("a", Address(OUTSIDE)),
    ]
}
