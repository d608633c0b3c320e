//! The configuration that `heddle setup` writes, with a container on a veth as Docker creates it.

use toml::{Table, Value};

use super::esp::{ESP_IN_UDP, add_sas};
use crate::rig::{Guest, HANDSHAKES, Heddle, Lan, Nic};

const VXLAN_PORT: u16 = 4790;

const CLOSE_PUBLISHED_PORT: &str = "nft 'table inet own { chain closed { \
    type filter hook forward priority 0; meta l4proto tcp ct original proto-dst 8080 drop; }; }'";

/// An unencrypted overlay network, whose only purpose is to create underlay flows that can be
/// offloaded.
const CLEARTEXT_OVERLAY: &str = r#"
    [[network]]
    name = "clear"
    driver = "overlay"
    vni = 5001
    subnets = ["10.0.21.0/24"]
    [[port]]
    network = "clear"
    name = "other"
    kind = "veth"
    netns = "other""#;

/// An unencrypted overlay is offloaded, also after an upgrade, and the host's firewall can close a
/// published port.
pub(crate) fn after_setup(guest: &Guest) {
    if guest.machine.nic == Nic::Igb {
        // QEMU's igb ignores the checksum offset, so with TX offload the inner checksum of kernel
        // VXLAN packets would stay incomplete.
        guest.host().run("ethtool -K eth0 tx off");
    }
    let lan = Lan { vxlan_port: VXLAN_PORT, ..Lan::new(guest) }.bring_up();
    let toml = lan.overlay_toml().replace(r#""tap""#, r#""veth""#) + &lan.service_toml();
    let heddle = start_after_setup(&lan, &[&toml]);
    lan.check_offloaded_overlay(&heddle, 2 * HANDSHAKES);
    lan.check_mode(&heddle);
    heddle.upgrade();
    lan.check_offloaded_overlay(&heddle, 2 * HANDSHAKES);
    lan.check_published(&heddle);
    guest.host().run(CLOSE_PUBLISHED_PORT);
    let connect_cmd =
        format!("socat -u /dev/null TCP:{}:8080,connect-timeout=2", lan.host_address());
    let result = lan.peer.try_run(&connect_cmd);
    guest.host().run("nft delete table inet own");
    assert!(result.as_ref().is_err_and(|error| error.contains("timed out")), "{result:?}");
    lan.peer.run(&connect_cmd);
    heddle.stop();
}

/// An encrypted overlay uses zero-copy AF_XDP on the same NIC on which unencrypted VXLAN is
/// offloaded to the kernel.
pub(crate) fn encrypted_after_setup(guest: &Guest) {
    let lan = Lan { vxlan_port: VXLAN_PORT, encrypted: true, ..Lan::with_peer_in_guest(guest) }
        .bring_up();
    guest.host().run("ip netns add other");
    let encrypted_overlay = lan.overlay_toml() + &add_sas(&lan, ESP_IN_UDP);
    let heddle = start_after_setup(&lan, &[&encrypted_overlay, CLEARTEXT_OVERLAY]);
    let check = || {
        lan.check_overlay();
        lan.expect_mode(&heddle, |mode| mode.contains("zero-copy for ESP, udp for VXLAN"));
    };
    check();
    heddle.upgrade();
    check();
    heddle.stop();
}

/// Runs `heddle setup`, adds the objects of `configurations` to the file that it wrote, and starts
/// heddle with the result.
fn start_after_setup<'a>(lan: &Lan<'a>, configurations: &[&str]) -> Heddle<'a> {
    let setup_file = lan.guest.host().run(&format!(
        "ip route add default via {}; heddle setup >/dev/null; cat /etc/heddle/heddle.toml; rm -r /etc/heddle",
        lan.peer_address()
    ));
    let mut config: Table = setup_file.parse().unwrap();
    for (key, value) in configurations.iter().flat_map(|text| text.parse::<Table>().unwrap()) {
        if let Value::Array(rows) = value {
            let tables = config.entry(key).or_insert(Value::Array(Vec::new()));
            tables.as_array_mut().unwrap().extend(rows);
        }
    }
    Heddle::start(lan.guest, &config.to_string())
}
