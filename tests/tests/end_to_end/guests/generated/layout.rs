//! Which stations a generated case has, and where they can be.

use super::{Fabric, Random};

/// The VLAN that is untagged on the LAN and on trunks, and the only one of an overlay.
pub(super) const NATIVE: u16 = 1;
const LAN_VLANS: [u16; 3] = [NATIVE, 10, 11];

#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub(super) fabric: Fabric,
    pub(super) anti_spoof: bool,
    pub(super) host_count: usize,
    pub(super) vlans: Vec<u16>,
    pub(super) stations: Vec<Station>,
}

#[derive(Debug, Clone)]
pub(super) struct Station {
    pub(super) number: u8,
    pub(super) kind: Kind,
    /// One for an access port, and several for a trunk.
    pub(super) vlans: Vec<u16>,
    /// Its first host, and the one to which a guest can migrate.
    pub(super) hosts: [usize; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Guest,
    /// A machine behind a further card of its host.
    BehindCard,
    /// A machine on the hosts' LAN.
    OnLan,
}

impl Layout {
    pub(super) fn generate(random: &mut Random, fabric: Fabric, anti_spoof: bool) -> Self {
        let host_count = 2 + random.below(2);
        let vlans = if fabric == Fabric::Lan { LAN_VLANS.to_vec() } else { vec![NATIVE] };
        let mut kinds = vec![Kind::Guest; 4 + random.below(4)];
        kinds.extend(vec![Kind::BehindCard; 1 + random.below(2)]);
        kinds.extend((fabric == Fabric::Lan).then_some(Kind::OnLan));
        let stations = kinds.into_iter().zip(11..).map(|(kind, number)| {
            let is_trunk = kind == Kind::OnLan || random.below(3) == 0;
            let vlans = if is_trunk { vlans.clone() } else { vec![random.choose(&vlans)] };
            let first = random.below(host_count);
            let second = (first + 1 + random.below(host_count - 1)) % host_count;
            Station { number, kind, vlans, hosts: [first, second] }
        });
        Self { fabric, anti_spoof, host_count, stations: stations.collect(), vlans }
    }

    pub(super) fn station(&self, number: u8) -> &Station {
        self.stations.iter().find(|station| station.number == number).unwrap()
    }

    /// Whether anti-spoofing applies to a station.
    pub(super) fn checks_sources_of(&self, number: u8) -> bool {
        self.anti_spoof && !self.station(number).is_trunk()
    }
}

impl Station {
    pub(super) fn is_trunk(&self) -> bool {
        self.vlans.len() > 1
    }

    pub(super) fn other_host(&self, host: usize) -> usize {
        self.hosts[usize::from(self.hosts[0] == host)]
    }
}
