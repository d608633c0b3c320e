//! Compiles multicast forwarding state for networks with IGMP and MLD snooping.
//!
//! A new port is open: it receives every group. Membership is not part of the model; it is written
//! to the tables as it changes.

use std::sync::Arc;

use dataplane::ids::PortId;
use model::Network;
use pipelines::tables::groups::Snooping;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::{Segment, Tables};
use protocols::snooping::GroupUpdates;

/// IGMP and MLD messages per second accepted from one port in one network, with a burst of a tenth.
const MAX_MESSAGE_RATE: u64 = 500;

/// The limit of what is heard of the listeners behind one port, so that none is heard at the cost of
/// others. Another host speaks in all networks that it shares at the same moment.
pub(super) fn limit(networks: usize) -> Arc<RateLimiter> {
    let networks = u64::try_from(networks).unwrap_or(u64::MAX);
    Arc::new(RateLimiter::new(MAX_MESSAGE_RATE.saturating_mul(networks)))
}

/// What a network's segment has of it. Ports that are open stay so.
pub(super) fn put(row: &mut Segment, network: &Network) {
    let before = row.snooping.take();
    row.snooping = network.spec.multicast_snooping.then(|| {
        let same = before.filter(|before| before.host == network.host);
        same.unwrap_or_else(|| {
            Arc::new(Snooping { host: network.host, open: row.members.to_vec() })
        })
    });
}

/// Has a port get every group, or no longer.
pub(super) fn open(row: &mut Segment, port: PortId, open: bool) {
    let Some(snooping) = &mut row.snooping else { return };
    match (snooping.open.binary_search(&port), open) {
        (Err(place), true) => Arc::make_mut(snooping).open.insert(place, port),
        (Ok(place), false) => _ = Arc::make_mut(snooping).open.remove(place),
        _ => {}
    }
}

/// The tables after what became known of listeners.
pub fn apply(tables: &Tables, news: &GroupUpdates) -> Tables {
    let mut tables = tables.clone();
    for (segment, ports) in &news.open {
        let row = tables.segment(*segment);
        let snooping = row.and_then(|row| Some((row.snooping.as_ref()?, &row.members)));
        let Some((snooping, members)) = snooping else { continue };
        let open = ports.iter().filter(|port| members.binary_search(port).is_ok());
        let open: Vec<PortId> = open.copied().collect();
        if snooping.open != open {
            let next = Snooping { open, ..**snooping };
            tables.segments.row_mut(segment.index()).snooping = Some(Arc::new(next));
        }
    }
    // Those that nobody wants any more make room for others.
    let (gone, wanted): (Vec<_>, Vec<_>) =
        news.groups.iter().partition(|(_, ports)| ports.is_empty());
    for (&(segment, group), ports) in gone.into_iter().chain(wanted) {
        let group = Neighbor { segment, address: group.into() };
        if !tables.groups.set(group, ports) {
            tracing::warn!(
                group = %std::net::IpAddr::from(group.address),
                "multicast group table is full"
            );
        }
    }
    tables
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::net::IpAddr;
    use std::time::Duration;

    use config::Config;
    use dataplane::ids::SegmentId;
    use dataplane::time::Nanos;
    use model::{Desired, Inventory};
    use pipelines::tables::groups::MAX_LISTS;

    use super::*;
    use crate::adjacency::PeerPaths;
    use crate::compile::compile_all;
    use crate::compile::testing::SEED;

    /// Two questions in each, and what is wanted there, are on their way at the same moment.
    #[test]
    fn another_host_is_heard_in_all_networks_at_once() {
        const NETWORKS: usize = 67;
        let mut text = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                        [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n"
            .to_owned();
        for network in 0..NETWORKS {
            write!(
                text,
                "[[network]]\nname = \"n{network}\"\ndriver = \"overlay\"\n\
                 subnets = [\"10.0.{network}.0/24\"]\n\
                 [[remote]]\nnetwork = \"n{network}\"\npeer = \"b\"\naddress = \"10.0.{network}.2\"\n"
            )
            .unwrap();
        }
        let wish = Desired::new(&Config::parse(&text, "test").unwrap(), &[]).0;
        let plan = Inventory::default().plan(&wish, Duration::ZERO).unwrap();
        let model = plan.next.model();
        let tables = compile_all(model, &PeerPaths::default(), SEED);
        let limit = tables.port(model.peers["b"].id).messages.clone().unwrap();
        let heard = (0..10_000).filter(|_| limit.admits(Nanos::SECOND)).count();
        assert_eq!(heard, 50 * NETWORKS);
    }

    #[test]
    fn a_group_that_goes_makes_room_for_one_that_comes() {
        let group = |number: usize| {
            IpAddr::from([0xff05, 0, 0, 0, 0, 0, 0, u16::try_from(number).unwrap()])
        };
        let entry = |number, ports: &[PortId]| ((SegmentId(1), group(number)), ports.to_vec());
        let news = |groups| GroupUpdates { groups, ..GroupUpdates::default() };
        let port = [PortId(3)];
        let all = (1..=MAX_LISTS).map(|number| entry(number, &port)).collect();
        let full = apply(&Tables::new(SEED), &news(all));
        let tables = apply(&full, &news([entry(0, &port), entry(MAX_LISTS, &[])].into()));
        let address = group(0).into();
        let list = tables.groups.find(Neighbor { segment: SegmentId(1), address });
        assert_eq!(tables.groups.ports(list), port);
    }
}
