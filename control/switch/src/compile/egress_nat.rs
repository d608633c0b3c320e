//! Compiles the paths to external hosts: egress through the host's kernel, and direct server return
//! through the underlay port.

use std::sync::Arc;

use config::OUTSIDE;
use ipnet::IpNet;
use model::objects::Model;
use pipelines::packet::address::Address;
use pipelines::tables::Tables;
use pipelines::tables::snat::{DirectEgress, KernelEgress};

use crate::adjacency::PeerPaths;

/// Writes the kernel egress and direct server return entries.
pub(super) fn put_egress(tables: &mut Tables, model: &Model, paths: &PeerPaths) {
    let kernel_egress = kernel_egress(model);
    if tables.shared_link.as_deref() != kernel_egress.as_ref() {
        tables.nat_generation += u64::from(tables.shared_link.is_some());
        tables.shared_link = kernel_egress.map(Arc::new);
    }
    tables.direct = direct_egress(model, paths).map(Arc::new);
}

/// The tables with the current next hops for direct server return; `None` if they are
/// unchanged.
pub fn update_direct_egress(tables: &Tables, model: &Model, paths: &PeerPaths) -> Option<Tables> {
    let direct_egress = direct_egress(model, paths);
    if tables.direct.as_deref() == direct_egress.as_ref() {
        return None;
    }
    let mut tables = tables.clone();
    tables.direct = direct_egress.map(Arc::new);
    Some(tables)
}

fn direct_egress(model: &Model, paths: &PeerPaths) -> Option<DirectEgress> {
    let (underlay, hops) = model.underlay.as_ref().zip(paths.external_next_hops())?;
    Some(DirectEgress {
        underlay: underlay.id,
        mac: underlay.mac,
        addresses: underlay.addresses().map(Address::from).collect(),
        hops: Arc::clone(hops),
        returns: underlay.spec.direct_return,
    })
}

fn kernel_egress(model: &Model) -> Option<KernelEgress> {
    let network = model.networks.get(OUTSIDE)?;
    let port = model.endpoints.get(OUTSIDE)?;
    let gateways = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway);
    Some(KernelEgress {
        segment: network.id,
        port: port.id,
        next_hop: port.mac,
        mac: network.gateway_mac,
        addresses: gateways.filter(|_| model.includes_host()).collect(),
        host: port.addresses.iter().map(IpNet::addr).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compile::tests::{TestSwitch, WEB, tables_of};

    #[test]
    fn kernel_egress_entry_exists_only_while_a_network_needs_the_host_stack() {
        let mut switch = TestSwitch::new(0);
        let internal = format!("{WEB}internal = true\n");
        let no_nat = format!("{WEB}[outside]\nmasquerade = false\n");
        let steps = [(WEB, true), (&internal, true), (WEB, true), (&no_nat, false), ("", false)];
        for (step, (text, has_egress)) in (1..).zip(steps) {
            let config = config::Configuration::parse(text, "test").unwrap();
            let (mut desired, mut skipped) = model::Desired::of(&config, &[]);
            desired.add_host_links(&config.outside, &mut skipped);
            assert!(skipped.is_empty(), "{skipped:?}");
            let old_revision = switch.tables.nat_generation;
            switch.apply_desired(&desired, step);
            let (tables, oracle) = (&switch.tables, tables_of(switch.inventory.objects()));
            assert_eq!(
                (&tables.shared_link, tables.shared_link.is_some()),
                (&oracle.shared_link, has_egress),
                "{text}"
            );
            let routes_of = |tables: &Tables| -> Vec<_> {
                tables.segments.iter().filter_map(|row| row.routes.clone()).collect()
            };
            assert_eq!(routes_of(tables), routes_of(&oracle));
            let is_revalidated = tables.nat_generation > old_revision;
            assert!(text == WEB || step == 5 || is_revalidated, "conntrack must be revalidated");
        }
    }
}
