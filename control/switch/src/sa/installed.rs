//! A peer's static ESP security associations (SAs), built from configured keys. An unchanged SA
//! survives a reload with its sequence number and replay window.

use std::sync::Arc;
use std::time::Duration;

use config::Direction;
use dataplane::ids::{PortId, WorkerId};
use dataplane::wire::esp::UDP_PORT;
use keys::{KeyMaterial, Sa};
use pipelines::tables::sa::{Inbound, Outbound, OutboundSet, UdpEncap};

use crate::sa::end::{SaEnd, Secret};
use crate::sa::static_keys::StaticSa;

/// The static SAs with one peer.
#[derive(Debug, Clone, Default)]
pub struct StaticSas {
    /// The inbound SAs, each with its configuration.
    pub inbound: Vec<(StaticSa, Arc<Inbound>)>,
    /// The outbound SAs, indexed by worker.
    outbound: Vec<(StaticSa, Arc<Outbound>)>,
    /// The outbound SAs in the data plane's form.
    pub sealing: Option<Arc<OutboundSet>>,
}

impl StaticSas {
    /// Builds the SAs for a peer's configuration, and reuses those of `self` that are unchanged.
    ///
    /// New SAs count their IVs from `first_iv`, unless the daemon then reserves others.
    #[must_use]
    pub fn reconfigured(&self, configured: &[&StaticSa], peer: PortId, first_iv: u64) -> Self {
        let sas_of_direction =
            |direction| configured.iter().copied().filter(move |sa| sa.spec.direction == direction);
        let inbound = sas_of_direction(Direction::In);
        let inbound =
            inbound.filter_map(|sa| reuse_or_create(&self.inbound, sa, || inbound_sa(sa, peer)));
        let outbound =
            self.build_outbound(&sas_of_direction(Direction::Out).collect::<Vec<_>>(), first_iv);
        let inbound = inbound.collect();
        let outbound_sas = outbound.iter().map(|(_, state)| Arc::clone(state));
        let outbound_set = (!outbound.is_empty()).then(|| Arc::new(OutboundSet::new(outbound_sas)));
        Self { inbound, outbound, sealing: outbound_set }
    }

    /// Builds the outbound SAs. Each worker keeps its SA regardless of the order in the file: two
    /// workers on one SA would repeat a sequence number.
    fn build_outbound(
        &self,
        configured: &[&StaticSa],
        first_iv: u64,
    ) -> Vec<(StaticSa, Arc<Outbound>)> {
        let kept_sa =
            |worker: usize| self.outbound.get(worker).filter(|(sa, _)| configured.contains(&sa));
        let kept_by_worker: Vec<_> = (0..configured.len()).map(kept_sa).collect();
        let has_worker = |sa: &StaticSa| kept_by_worker.iter().flatten().any(|(old, _)| old == sa);
        let mut unassigned_sas = configured.iter().filter(|sa| !has_worker(sa));
        let mut assign_next = || {
            let sa = unassigned_sas.next()?;
            reuse_or_create(&self.outbound, sa, || outbound_sa(sa, first_iv))
        };
        kept_by_worker.iter().filter_map(|kept| kept.cloned().or_else(&mut assign_next)).collect()
    }

    /// The keys of all SAs.
    pub fn secrets(&self) -> impl Iterator<Item = Secret<'_>> {
        let inbound = self.inbound.iter().map(|(sa, end)| to_secret(sa, end.top()));
        inbound.chain(self.outbound.iter().map(|(sa, end)| to_secret(sa, end.packets())))
    }

    /// Each SA with its configuration.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (&StaticSa, SaEnd)> {
        let inbound = self.inbound.iter().map(|(sa, end)| (sa, SaEnd::Inbound(end.clone())));
        inbound.chain(self.outbound.iter().map(|(sa, end)| (sa, SaEnd::Outbound(end.clone()))))
    }

    /// Each SA with its parameters, for a hot restart.
    pub(crate) fn installed_sas(&self) -> impl Iterator<Item = (Sa, SaEnd)> {
        let to_sa = |worker: usize, sa: &StaticSa| {
            let spi = sa.spec.spi;
            let cipher = sa.spec.cipher;
            let in_udp = sa.in_udp;
            let worker = WorkerId(u8::try_from(worker).ok()?);
            let material = KeyMaterial::of(cipher, sa.secret())?;
            Some(Sa { worker, spi, cipher, material, in_udp })
        };
        let indexed_sas = (0..self.inbound.len()).chain(0..).zip(self.ends());
        indexed_sas.filter_map(move |(worker, (spec, end))| Some((to_sa(worker, spec)?, end)))
    }

    /// Whether these SAs were built from exactly this configuration.
    pub fn match_config(&self, configured: &[&StaticSa]) -> bool {
        let inbound = self.inbound.iter().map(|(sa, _)| sa);
        let installed_sas: Vec<_> = inbound.chain(self.outbound.iter().map(|(sa, _)| sa)).collect();
        installed_sas.len() == configured.len()
            && configured.iter().all(|sa| installed_sas.contains(sa))
    }
}

fn to_secret(sa: &StaticSa, last: u64) -> Secret<'_> {
    let config::Sa { spi, cipher, esn: extended, .. } = sa.spec;
    Secret { spi, cipher, bytes: sa.secret(), extended, last }
}

fn reuse_or_create<T>(
    previous: &[(StaticSa, Arc<T>)],
    sa: &StaticSa,
    create: impl FnOnce() -> Option<T>,
) -> Option<(StaticSa, Arc<T>)> {
    let old_sa = previous.iter().find(|(old_sa, _)| old_sa == sa).cloned();
    old_sa.or_else(|| Some((sa.clone(), Arc::new(create()?))))
}

fn inbound_sa(sa: &StaticSa, peer: PortId) -> Option<Inbound> {
    let inbound = Inbound::new(sa.spec.spi, sa.key()?, peer).with_window(sa.spec.window);
    Some(if sa.spec.esn { inbound } else { inbound.short() })
}

/// The first IV for a key installed at `now` (time since the epoch): that time in nanoseconds.
/// Workers encrypt less than one packet per nanosecond, so a key reused after a restart never
/// repeats an IV, unless the clock was set back.
#[expect(clippy::cast_possible_truncation, reason = "enough until the year 2554")]
pub fn vector_at(now: Duration) -> u64 {
    now.as_nanos() as u64
}

fn outbound_sa(sa: &StaticSa, first_iv: u64) -> Option<Outbound> {
    let outbound = Outbound::new(sa.spec.spi, sa.key()?, first_iv);
    let outbound = if sa.spec.esn { outbound } else { outbound.short() };
    let outbound = if sa.spec.tunnel { outbound.in_tunnel() } else { outbound };
    // Other ESP implementations expect the IKE port, 4500, as both source and destination port (RFC
    // 3948, 2.1).
    let ports = UdpEncap { source_port: UDP_PORT, destination_port: UDP_PORT };
    Some(if sa.in_udp { outbound.in_udp(ports) } else { outbound })
}

/// Adds UDP encapsulation to an SA if `in_udp` is set.
pub fn wrap(state: Outbound, in_udp: bool) -> Outbound {
    if !in_udp {
        return state;
    }
    // Each SA gets its own source port from the dynamic range (RFC 6335, 6), so that RSS spreads
    // them over queues.
    #[expect(clippy::cast_possible_truncation, reason = "only the low bits are needed")]
    let source_port = 0xc000 | state.spi.to_u32() as u16;
    state.in_udp(UdpEncap { source_port, destination_port: UDP_PORT })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// During a reload, workers use old and new tables at once. If an SA moved to another worker,
    /// two workers would share it.
    #[test]
    fn unchanged_outbound_sas_keep_their_worker() {
        let [a, b, c] = [257, 258, 259].map(|spi| StaticSa::for_test(Direction::Out, spi));
        let reload = |previous: &StaticSas, configured: &[&StaticSa]| {
            let new_sas = previous.reconfigured(configured, PortId(1), 0);
            assert!(new_sas.match_config(configured) && new_sas.sealing.is_some());
            new_sas
        };
        let spis_of = |sas: &StaticSas| {
            sas.outbound.iter().map(|(_, end)| end.spi.to_u32()).collect::<Vec<_>>()
        };
        let old_sas = reload(&StaticSas::default(), &[&a, &b]);
        assert_eq!(spis_of(&old_sas), [257, 258]);
        let swapped_sas = reload(&old_sas, &[&b, &a]);
        assert_eq!(spis_of(&swapped_sas), [257, 258]);
        assert!(Arc::ptr_eq(&old_sas.outbound[0].1, &swapped_sas.outbound[0].1));
        assert_eq!(spis_of(&reload(&old_sas, &[&b, &c])), [259, 258]);
        assert_eq!(spis_of(&reload(&old_sas, &[&c, &a, &b])), [257, 258, 259]);
    }
}
