//! Property test: endpoints move between hosts thousands of times and leave no stale row.

use super::*;

/// Where an endpoint is: absent, on this host, or on one of three peers.
#[derive(Debug, Clone, Copy)]
enum Location {
    Absent,
    Local,
    Peer(usize),
}

fn location() -> impl Strategy<Value = Location> {
    prop_oneof![
        1 => Just(Location::Absent),
        2 => Just(Location::Local),
        5 => (0usize..3).prop_map(Location::Peer),
    ]
}

prop_compose! {
    /// A configuration with two networks, up to three peers and up to eight endpoints.
    fn config_text()(
        endpoints in prop::array::uniform8((0..2, location(), any::<bool>())),
        (endpoint_rotation, peer_rotation) in (0usize..8, 0usize..3),
        has_second_device in prop::bool::weighted(0.1),
        has_peer in prop::array::uniform3(prop::bool::weighted(0.9)),
        swaps_vnis in prop::bool::weighted(0.2),
    ) -> String {
        let device = u8::from(has_second_device);
        let mut text = format!("[underlay]\ndevice = \"eth{device}\"\naddress = \"192.0.2.11\"\n");
        for peer in (0..3).filter(|&peer| has_peer[peer]) {
            let address = 12 + (peer + peer_rotation) % 3;
            text += &format!("[[peer]]\nname = \"peer{peer}\"\naddress = \"192.0.2.{address}\"\n");
        }
        for (name, vni) in [("n0", 4097 + u32::from(swaps_vnis)), ("n1", 4098 - u32::from(swaps_vnis))] {
            text += &format!(
                "[[network]]\nname = \"{name}\"\ndriver = \"overlay\"\nvni = {vni}\n\
                 subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n"
            );
        }
        for (number, (network, location, has_extra_address)) in endpoints.into_iter().enumerate() {
            let host = 2 + (number + endpoint_rotation) % 8;
            // Request an address in each family, so that no earlier allocation is reused.
            let extra_address = if has_extra_address { format!(", \"10.0.9.10{host}\"") } else { String::new() };
            let fields = format!(
                "network = \"n{network}\"\nmac = \"02:00:00:00:00:0{number}\"\n\
                 address = [\"10.0.9.{host}\", \"fd00:9::{host}\"{extra_address}]\n"
            );
            text += &match location {
                Location::Local => format!("[[port]]\n{fields}name = \"p{number}\"\nkind = \"memory\"\n"),
                Location::Peer(peer) if has_peer[peer] => format!("[[remote]]\n{fields}peer = \"peer{peer}\"\n"),
                Location::Absent | Location::Peer(_) => String::new(),
            };
        }
        text
    }
}

proptest! {
    /// 256 cases of up to 32 states, in each of which up to eight endpoints move.
    #[test]
    fn endpoints_that_move_between_hosts_leave_no_stale_table_rows(texts in prop::collection::vec(config_text(), 1..33)) {
        // Use no quarantine, so that released addresses can be reused at once.
        let mut switch = TestSwitch::new(0);
        for (step, text) in (1..).zip(&texts) {
            switch.apply_desired(&parse_desired(text), step * 100);
        }
    }
}
