//! Connectivity after a crash, and after another program has changed heddle's device.

use super::*;

#[test]
fn an_egress_connection_survives_a_crash() {
    let mut setup = start();
    let mut streams = setup.open_streams(&[("a", "outside", OUTSIDE)]);
    setup.testbed.restart(Exit::Killed);
    setup.check(&path_probes());
    streams.iter_mut().for_each(echo::round_trip);
}

/// udev changes the MAC address of new devices, and network managers set unknown ones down.
#[test]
fn connectivity_recovers_after_a_host_tap_is_set_down_or_gets_another_mac() {
    let mut setup = start();
    for change in ["address 02:00:00:00:67:67", "down"] {
        for device in ["heddle-out", "br-hd-web"] {
            println!("after `ip link set {device} {change}`");
            setup.run("host", &format!("ip link set {device} {change}"));
            setup.check(&path_probes());
        }
    }
}

#[test]
fn connectivity_recovers_after_a_host_tap_is_renamed_or_flushed() {
    let mut setup = start();
    for change in [
        "ip link set DEVICE down name renamed",
        "ip address flush dev DEVICE",
        "ip route flush dev DEVICE",
    ] {
        for device in ["heddle-out", "br-hd-web"] {
            let change = change.replace("DEVICE", device);
            println!("after `{change}`");
            setup.run("host", &change);
            let host = setup.testbed.host();
            wait_until("it has its name", || host.link(device).is_some_and(|link| link.up));
            setup.check(&path_probes());
        }
    }
}

fn start() -> HostSetup {
    let mut setup = HostSetup::start(Plan::pair(""));
    setup.publish("a", None, 8080);
    setup.check(&path_probes());
    setup
}

/// The paths to and from the container `a`, which has published the port 8080.
pub(super) fn path_probes() -> [Probe; 4] {
    [
        probe("host", address(1, 2), PORT).reaches("a", Address(gateway(1))),
        probe("a", gateway(1), PORT).reaches("host", Address(address(1, 2))),
        egress("a"),
        published_probe(8080),
    ]
}
