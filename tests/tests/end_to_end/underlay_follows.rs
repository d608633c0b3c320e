//! The underlay's device as the host has it: it may come late, lose its address and get it back, and
//! change its MTU.

use std::net::IpAddr;
use std::time::Duration;

use perf::lab::overlay::{DEVICE as INSIDE, Family, HostKind, Plan};
use perf::lab::underlay::{DEVICE, Underlay};
use serde_json::Value;
use tests::{End, PATIENCE, Paced, Sites, eventually};

#[test]
fn a_late_device_is_waited_for_with_sockets() {
    late("udp", Family::V4);
}

#[test]
fn a_late_device_is_waited_for_with_af_xdp() {
    late("af_xdp", Family::V4);
}

#[test]
fn a_late_device_is_waited_for_over_v6() {
    late("udp", Family::V6);
}

fn late(io: &str, family: Family) {
    let mut sites = start(io, family, true);
    sites.end(0, End::Stopped);
    ip(&sites, &format!("link set {DEVICE} down"));
    ip(&sites, &format!("link set {DEVICE} name away"));
    ip(&sites, "address flush dev away");
    sites.launch(0);
    for (topic, of) in [("ports", "underlay"), ("peers", "peer")] {
        let reason = reason(&sites, topic);
        assert!(reason.contains("there is no device"), "{of}: {reason}");
    }
    ip(&sites, &format!("link set away name {DEVICE}"));
    ip(&sites, &format!("link set {DEVICE} up"));
    eventually("it waits for an address", PATIENCE, || {
        reason(&sites, "ports").contains("has no address yet").then_some(())
    });
    assert!(reason(&sites, "peers").contains("underlay not ready: its device has no address"));
    give_address(&sites, 0);
    eventually("containers reach each other", PATIENCE, || {
        (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
    });
    let port = underlay(&sites);
    assert_eq!(port["state"], "serving", "{port}");
    assert_eq!(port["addresses"][0], sites.topology().plan().underlay.address(0).to_string());
}

#[test]
fn an_address_goes_and_comes_with_sockets() {
    renewed("udp", Family::V4, true);
}

#[test]
fn an_address_goes_and_comes_with_af_xdp() {
    renewed("af_xdp", Family::V4, true);
}

#[test]
fn an_address_that_is_named_goes_and_comes() {
    renewed("udp", Family::V4, false);
    renewed("af_xdp", Family::V6, false);
}

/// As when a lease ends and is renewed: at once, and after heddle has noticed.
fn renewed(io: &str, family: Family, finds: bool) {
    let sites = start(io, family, finds);
    for notices in [false, true] {
        let flow = Paced::start(&sites.topology().pair(0, 1, Family::V4), Duration::from_millis(1));
        ip(&sites, &format!("address flush dev {DEVICE}"));
        if notices {
            let words = format!("no address {}", sites.topology().plan().underlay.address(0));
            eventually("the address is missed", PATIENCE, || {
                reason(&sites, "ports").contains(&words).then_some(())
            });
        }
        give_address(&sites, 0);
        eventually("traffic goes on", PATIENCE, || {
            (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
        });
        flow.wait_for_arrival();
    }
}

/// One that comes back with another address is known by that: peers say so, and it is taken up.
#[test]
fn another_address_is_taken_up() {
    for io in ["udp", "af_xdp"] {
        let mut sites = start(io, Family::V4, true);
        ip(&sites, &format!("address flush dev {DEVICE}"));
        give_address(&sites, 6);
        eventually("it has another address", PATIENCE, || {
            (underlay(&sites)["addresses"][0] == other(&sites).to_string()).then_some(())
        });
        // The other host is told so by its control plane.
        let addresses = [sites.topology().plan().underlay.address(0), other(&sites)];
        let [before, now] = addresses.map(|address| format!("\"{address}\""));
        sites.reconfigure(1, |text| text.replace(&before, &now));
        eventually("containers reach each other", PATIENCE, || {
            (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
        });
    }
}

#[test]
fn an_mtu_is_followed_with_sockets() {
    resized("udp");
}

#[test]
fn an_mtu_is_followed_with_af_xdp() {
    resized("af_xdp");
}

/// The device's MTU falls: containers keep theirs, and are told what does not fit. It rises: so does
/// what goes to peers.
fn resized(io: &str) {
    let sites = start(io, Family::V4, true);
    let peer = |key: &str| sites.show(0, "peers")["peers"][0][key].as_u64().unwrap_or_default();
    eventually("the path is known", PATIENCE, || (peer("mtu") == 1450).then_some(()));
    for (mtu, fits) in [(1400, 1350), (1500, 1450)] {
        ip(&sites, &format!("link set {DEVICE} mtu {mtu}"));
        eventually("peers are sent so much", PATIENCE, || (peer("mtu") == fits).then_some(()));
        let container = sites.container(0);
        let link = container.netlink(|netlink| netlink.link(INSIDE)).unwrap().unwrap();
        assert_eq!(link.mtu, 1450, "containers keep what they have");
        let echo = usize::try_from(fits - 28).unwrap();
        eventually("what fits passes", PATIENCE, || {
            (sites.lost([0, 1], Family::V4, echo) == 0).then_some(())
        });
        eventually("what is too small is said", PATIENCE, || {
            let said = underlay(&sites)["reason"].as_str().unwrap_or_default().to_owned();
            let narrow = said.contains("its MTU is 1400") && said.contains("need 1500");
            (narrow == (mtu == 1400)).then_some(())
        });
    }
    assert_eq!(sites.drops(0, "oversized"), 0);
}

fn start(io: &str, family: Family, finds_address: bool) -> Sites {
    let underlay = Underlay { family, ..Underlay::default() };
    let mut plan = Plan::pair("", underlay, [HostKind::Heddle; 2]);
    plan.settings.underlay = format!("io = \"{io}\"\n");
    plan.settings.finds_address = finds_address;
    Sites::start(plan)
}

/// Gives the first host's device the address of a host.
fn give_address(sites: &Sites, host: usize) {
    let address = sites.topology().plan().underlay.address(host);
    let prefix = if address.is_ipv4() { "24" } else { "64 nodad" };
    ip(sites, &format!("address add {address}/{prefix} dev {DEVICE}"));
}

fn other(sites: &Sites) -> IpAddr {
    sites.topology().plan().underlay.address(6)
}

fn underlay(sites: &Sites) -> Value {
    let ports = sites.show(0, "ports");
    let mut ports = ports["ports"].as_array().unwrap().iter();
    ports.find(|port| port["kind"] == "underlay").expect("the underlay").clone()
}

/// Why the underlay waits, or why a peer is not reached.
fn reason(sites: &Sites, topic: &str) -> String {
    let shown = match topic {
        "ports" => underlay(sites),
        _ => sites.show(0, topic)[topic][0].clone(),
    };
    shown["reason"].as_str().unwrap_or_default().to_owned()
}

/// Runs `ip` on the first host.
fn ip(sites: &Sites, arguments: &str) {
    sites.run(0, &format!("ip {arguments}"));
}
