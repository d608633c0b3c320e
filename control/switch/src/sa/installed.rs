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
    /// Those by which packets come, with what they were made of.
    pub inbound: Vec<(StaticSa, Arc<Inbound>)>,
    /// Those by which packets leave, in the order of the workers' numbers.
    outbound: Vec<(StaticSa, Arc<Outbound>)>,
    /// The latter, as the data plane has them.
    pub sealing: Option<Arc<OutboundSet>>,
}

impl StaticSas {
    /// Those of a peer's manual ones. What `self` has of them goes on.
    ///
    /// New ones begin with the initialisation vector `first_iv`, see [`vector_at`].
    #[must_use]
    pub fn follow(
        &self,
        manual: &[&StaticSa],
        peer: PortId,
        first_iv: impl Fn(&StaticSa) -> u64,
    ) -> Self {
        let way = |way| manual.iter().copied().filter(move |sa| sa.spec.direction == way);
        let inbound = way(Direction::In);
        let inbound = inbound.filter_map(|sa| keep(&self.inbound, sa, || receiving(sa, peer)));
        let outbound = self.sending_by(&way(Direction::Out).collect::<Vec<_>>(), first_iv);
        let inbound = inbound.collect();
        let shared = outbound.iter().map(|(_, association)| Arc::clone(association));
        let sealing = (!outbound.is_empty()).then(|| Arc::new(OutboundSet::new(shared)));
        Self { inbound, outbound, sealing }
    }

    /// Those by which packets leave from now on. Each worker goes on by its own, whatever their order in
    /// the file is: if two sealed by one at a time, they would use a number twice.
    fn sending_by(
        &self,
        wanted: &[&StaticSa],
        first_iv: impl Fn(&StaticSa) -> u64,
    ) -> Vec<(StaticSa, Arc<Outbound>)> {
        let stays = |place: usize| self.outbound.get(place).filter(|(sa, _)| wanted.contains(&sa));
        let staying: Vec<_> = (0..wanted.len()).map(stays).collect();
        let has_place = |sa: &StaticSa| staying.iter().flatten().any(|(old, _)| old == sa);
        let mut others = wanted.iter().filter(|sa| !has_place(sa));
        let places = staying.iter().map(|stays| stays.cloned());
        places
            .filter_map(|stays| {
                stays.or_else(|| {
                    let sa = others.next()?;
                    keep(&self.outbound, sa, || sending(sa, first_iv(sa)))
                })
            })
            .collect()
    }

    /// The keys that they are made of.
    pub fn secrets(&self) -> impl Iterator<Item = Secret<'_>> {
        let inbound = self.inbound.iter().map(|(sa, end)| secret(sa, end.top()));
        inbound.chain(self.outbound.iter().map(|(sa, end)| secret(sa, end.packets())))
    }

    /// Each of them, as another process goes on with it.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (Sa, SaEnd)> {
        let sa = |worker: usize, sa: &StaticSa| {
            let (spi, cipher, in_udp) = (sa.spec.spi, sa.spec.cipher, sa.in_udp);
            let worker = WorkerId(u8::try_from(worker).ok()?);
            Some(Sa {
                worker,
                spi,
                cipher,
                material: KeyMaterial::of(cipher, sa.secret())?,
                in_udp,
            })
        };
        let inbound = self.inbound.iter().enumerate();
        let inbound = inbound
            .map(move |(at, (spec, end))| Some((sa(at, spec)?, SaEnd::Inbound(end.clone()))));
        let outbound = self.outbound.iter().enumerate();
        let outbound = outbound
            .map(move |(at, (spec, end))| Some((sa(at, spec)?, SaEnd::Outbound(end.clone()))));
        inbound.chain(outbound).flatten()
    }

    /// Whether these are made of the same.
    pub fn are_of(&self, manual: &[&StaticSa]) -> bool {
        let inbound = self.inbound.iter().map(|(sa, _)| sa);
        let all: Vec<_> = inbound.chain(self.outbound.iter().map(|(sa, _)| sa)).collect();
        all.len() == manual.len() && manual.iter().all(|sa| all.contains(sa))
    }
}

fn secret(sa: &StaticSa, last: u64) -> Secret<'_> {
    let config::Sa { spi, cipher, esn: extended, .. } = sa.spec;
    Secret { spi, cipher, bytes: sa.secret(), extended, last }
}

/// The association that was made of the same, or else a new one.
fn keep<T>(
    had: &[(StaticSa, Arc<T>)],
    sa: &StaticSa,
    make: impl FnOnce() -> Option<T>,
) -> Option<(StaticSa, Arc<T>)> {
    let old = had.iter().find(|(old, _)| old == sa).cloned();
    old.or_else(|| Some((sa.clone(), Arc::new(make()?))))
}

fn receiving(sa: &StaticSa, peer: PortId) -> Option<Inbound> {
    let association = Inbound::new(sa.spec.spi, sa.key()?, peer).with_window(sa.spec.window);
    Some(if sa.spec.esn { association } else { association.short() })
}

/// The first initialisation vector of a key that is taken up at `now`, the time since the epoch: in nanoseconds. No
/// worker seals a packet per nanosecond, so a key that was in use before a restart does not see one twice, unless the
/// clock was set back.
pub fn vector_at(now: Duration) -> u64 {
    #[expect(clippy::cast_possible_truncation, reason = "enough until the year 2554")]
    let vector = now.as_nanos() as u64;
    vector
}

fn sending(sa: &StaticSa, first_iv: u64) -> Option<Outbound> {
    let association = Outbound::new(sa.spec.spi, sa.key()?, first_iv);
    let association = if sa.spec.esn { association } else { association.short() };
    let association = if sa.spec.tunnel { association.in_tunnel() } else { association };
    // Other implementations expect the port of IKE at both ends (RFC 3948, 2.1).
    let ports = UdpEncap { source_port: UDP_PORT, destination_port: UDP_PORT };
    Some(if sa.in_udp { association.in_udp(ports) } else { association })
}

/// The association with its packets in UDP, or as it is.
pub fn wrap(association: Outbound, in_udp: bool) -> Outbound {
    if !in_udp {
        return association;
    }
    // From the range of dynamic ports (RFC 6335, 6), one for each association, so that they reach different queues.
    #[expect(clippy::cast_possible_truncation, reason = "of the lower bits")]
    let source_port = 0xc000 | association.spi.to_u32() as u16;
    association.in_udp(UdpEncap { source_port, destination_port: UDP_PORT })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker that still has the old tables seals by its own association as before, and no other does.
    #[test]
    fn associations_that_stay_keep_their_worker() {
        let [a, b, c] = [257, 258, 259].map(|spi| StaticSa::for_test(Direction::Out, spi));
        let follow = |had: &StaticSas, manual: &[&StaticSa]| {
            let next = had.follow(manual, PortId(1), |_| 0);
            assert!(next.are_of(manual) && next.sealing.is_some());
            next
        };
        let spis = |all: &StaticSas| {
            all.outbound.iter().map(|(_, end)| end.spi.to_u32()).collect::<Vec<_>>()
        };
        let before = follow(&StaticSas::default(), &[&a, &b]);
        assert_eq!(spis(&before), [257, 258]);
        let swapped = follow(&before, &[&b, &a]);
        assert_eq!(spis(&swapped), [257, 258]);
        assert!(Arc::ptr_eq(&before.outbound[0].1, &swapped.outbound[0].1));
        assert_eq!(spis(&follow(&before, &[&b, &c])), [259, 258]);
        assert_eq!(spis(&follow(&before, &[&c, &a, &b])), [257, 258, 259]);
    }
}
