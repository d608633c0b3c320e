//! Compiles multicast forwarding state for networks with IGMP and MLD snooping.
//!
//! A new port is open: it receives every group. Membership is not part of the model; it is written
//! to the tables as it changes.

use std::sync::Arc;

use dataplane::ids::PortId;
use model::objects::{Model, Network};
use pipelines::tables::groups::Snooping;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::{Segment, Tables};
use protocols::snooping::GroupUpdates;

/// IGMP and MLD messages per second accepted from one port in one network, with a burst of a tenth.
const MAX_MESSAGE_RATE: u64 = 500;

/// The per-port rate limit on IGMP and MLD messages, so that one port cannot starve others. It
/// scales with `networks`, because a peer reports in all shared networks at once.
pub(super) fn message_limiter(networks: usize) -> Arc<RateLimiter> {
    let networks = u64::try_from(networks).unwrap_or(u64::MAX);
    Arc::new(RateLimiter::new(MAX_MESSAGE_RATE.saturating_mul(networks)))
}

/// Writes a segment's multicast snooping state. Ports that receive all groups continue to do so.
pub(super) fn put_snooping(row: &mut Segment, model: &Model, network: &Network) {
    let old_snooping = row.snooping.take();
    row.snooping = model.snoops_multicast(network).then(|| {
        let kept_snooping = old_snooping.filter(|old_snooping| old_snooping.host == network.host);
        kept_snooping.unwrap_or_else(|| {
            Arc::new(Snooping { host: network.host, open: row.members.to_vec() })
        })
    });
}

pub(super) fn set_receives_all_groups(row: &mut Segment, port: PortId, is_on: bool) {
    let Some(snooping) = &mut row.snooping else { return };
    match (snooping.open.binary_search(&port), is_on) {
        (Err(index), true) => Arc::make_mut(snooping).open.insert(index, port),
        (Ok(index), false) => _ = Arc::make_mut(snooping).open.remove(index),
        _ => {}
    }
}

/// Returns `tables` with the snooper's updates applied.
pub fn apply(tables: &Tables, updates: &GroupUpdates) -> Tables {
    let mut tables = tables.clone();
    for (segment, ports) in &updates.open {
        let row = tables.segment(*segment);
        let snooping = row.and_then(|row| Some((row.snooping.as_ref()?, &row.members)));
        let Some((snooping, members)) = snooping else { continue };
        let flood_ports = ports.iter().filter(|port| members.binary_search(port).is_ok());
        let flood_ports: Vec<PortId> = flood_ports.copied().collect();
        if snooping.open != flood_ports {
            let new_snooping = Snooping { open: flood_ports, ..**snooping };
            tables.segments.row_mut(segment.index()).snooping = Some(Arc::new(new_snooping));
        }
    }
    // Remove groups first, to make room for new ones.
    let (removed_groups, active_groups): (Vec<_>, Vec<_>) =
        updates.groups.iter().partition(|(_, ports)| ports.is_empty());
    for (&(segment, group), ports) in removed_groups.into_iter().chain(active_groups) {
        let group = Neighbor { segment, address: group.into() };
        if !tables.groups.set(group, ports) {
            let group = std::net::IpAddr::from(group.address);
            tracing::warn!(%group, "multicast group table is full");
        }
    }
    tables
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use dataplane::ids::SegmentId;
    use dataplane::time::Nanos;
    use pipelines::tables::groups::MAX_LISTS;

    use super::*;
    use crate::compile::testing::SEED;
    use crate::compile::tests::{inventory_of, tables_of};

    /// The limit must scale, because a peer sends two queries and its reports in all shared
    /// networks at once.
    #[test]
    fn igmp_rate_limit_of_a_peer_scales_with_its_number_of_networks() {
        const NETWORKS: usize = 67;
        let mut text = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                        [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n"
            .to_owned();
        for network in 0..NETWORKS {
            text += &format!(
                "[[network]]\nname = \"n{network}\"\ndriver = \"overlay\"\nvni = 67{network}\n\
                 subnets = [\"10.0.{network}.0/24\"]\n\
                 [[remote]]\nnetwork = \"n{network}\"\npeer = \"b\"\naddress = \"10.0.{network}.2\"\n"
            );
        }
        let inventory = inventory_of(&text);
        let model = inventory.objects();
        let limit = tables_of(model).port(model.peers["b"].id).messages.clone().unwrap();
        let admitted_count = (0..10_000).filter(|_| limit.admits(Nanos::SECOND)).count();
        assert_eq!(admitted_count, 50 * NETWORKS);
    }

    #[test]
    fn removed_multicast_group_frees_its_slot_within_the_same_update() {
        let group = |number: usize| {
            IpAddr::from([0xff05, 0, 0, 0, 0, 0, 0, u16::try_from(number).unwrap()])
        };
        let entry = |number, ports: &[PortId]| ((SegmentId(1), group(number)), ports.to_vec());
        let updates = |groups| GroupUpdates { groups, ..GroupUpdates::default() };
        let port = [PortId(3)];
        let all_groups = (1..=MAX_LISTS).map(|number| entry(number, &port)).collect();
        let full_tables = apply(&Tables::new(SEED), &updates(all_groups));
        let tables = apply(&full_tables, &updates([entry(0, &port), entry(MAX_LISTS, &[])].into()));
        let address = group(0).into();
        let list = tables.groups.find(Neighbor { segment: SegmentId(1), address });
        assert_eq!(tables.groups.ports(list), port);
    }
}
