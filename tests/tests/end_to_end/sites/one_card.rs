//! A bridged link at a host with one card.

use tests::prelude::*;

use super::ends::OFFICE;
use super::internet::{Internet, Line, SERVER, cable};

/// The commands of the guide. They move the addresses of `eth0` to a bridge.
const BRIDGE: &str = "ip link add br0 up type bridge
    ip link add lan0 up type veth peer name lan0-br
    ip link set lan0-br up master br0
    ip address flush dev eth0; ip link set eth0 master br0
    ip address add 10.2.0.2/24 dev br0; ip route add default via 10.2.0.1";

#[test]
fn check_refuses_the_only_card_and_the_layout_that_it_names_works() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], false);
    let file = internet.star_config(OFFICE);
    let office = &internet.sites[OFFICE];
    let check = |tables: String| {
        let path = office.directory.join("checked.toml");
        let host_keys = fs::read_to_string(office.directory.join("host.toml")).unwrap();
        fs::write(&path, host_keys + &tables).unwrap();
        let command = format!("{} check --config {}", heddle().display(), path.display());
        office.host.sh(&format!("{command} 2>&1 >/dev/null && echo valid || true"))
    };
    for underlay in ["[underlay]\n", "[underlay]\ndevice = \"eth0\"\n"] {
        let error = check(file.replace("eth1", "eth0").replace("[underlay]\n", underlay));
        assert_contains(&error, "Linux bridge");
    }
    office.host.sh(BRIDGE);
    let file = file.replace("eth1", "lan0");
    assert_eq!(check(file.clone()).trim(), "valid");

    // The office's machine is on the router's LAN, beside the host.
    office.host.sh("ip link delete eth1");
    cable(&office.router, "machine", &office.machine, "eth0");
    office.router.sh("ip link set machine master lan");
    office
        .machine
        .sh("ip address add 192.168.0.2/24 dev eth0; ip address add fd00::2/64 dev eth0 nodad");
    internet.start(SERVER, &internet.star_config(SERVER));
    internet.start(OFFICE, &file);
    internet.check_tcp(OFFICE, SERVER);
    internet.check_tcp(SERVER, OFFICE);
    internet.check_full_size_udp(OFFICE, SERVER);
}
