//! Decides which host holds the VIPs of services that fail over together, from what each host can
//! serve. Nothing here does I/O or reads a clock.
//!
//! A host takes the VIPs from a holder only if that loses nothing. It then says that it holds them,
//! and of two holders the one with less to offer yields. So there is no time without a holder.

use protocols::guest::notice::Offer;

use crate::cluster::Presence;

/// What this host knows about the LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Down,
    /// The link or the process is new, and the notices of other hosts may not have arrived yet.
    Listening,
    Up,
}

/// Another host that can hold the VIPs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rival {
    /// Whether it precedes this host in `failover_hosts`.
    pub(super) is_preferred: bool,
    pub(super) presence: Presence,
    /// From its latest notice, unless that has expired.
    pub(super) offer: Option<Offer>,
}

/// Whether this host should hold the VIPs. `rivals` are in the order of preference.
pub(super) fn should_hold(own: Offer, link: Link, rivals: &[Rival]) -> bool {
    let heard = || rivals.iter().filter_map(|rival| Some((rival.is_preferred, rival.offer?)));
    let mut holders = heard().filter(|(_, offer)| offer.holds).peekable();
    if link == Link::Down {
        // Only this host's own endpoints still reach the VIPs.
        rivals.iter().all(|rival| rival.presence == Presence::Lost)
    } else if own.holds {
        holders.all(|(is_preferred, other)| wins(own.serving, other.serving, is_preferred))
    } else if holders.peek().is_some() {
        holders.all(|(is_preferred, holder)| can_take_over(own, holder, !is_preferred))
    } else if link == Link::Listening && rivals.iter().any(|rival| rival.offer.is_none()) {
        false
    } else {
        heard().all(|(is_preferred, other)| wins(own.serving > 0, other.serving > 0, is_preferred))
    }
}

/// Whether this host offers more than a rival. The preferred host wins a tie.
fn wins<T: Ord>(own: T, rival: T, is_rival_preferred: bool) -> bool {
    if is_rival_preferred { own > rival } else { own >= rival }
}

/// Why this host should not hold the VIPs now, if that is so and another program elects the holder.
pub(super) fn unreadiness(own: Offer, link: Link, others: &[Offer]) -> Option<&'static str> {
    let holders = || others.iter().filter(|other| other.holds);
    if link == Link::Down {
        Some("its network has no link")
    } else if others.iter().any(|other| serves_alone(*other, own)) {
        Some("no backend is healthy here, but another host has one")
    } else if own.holds {
        None
    } else if link == Link::Listening && holders().next().is_none() {
        Some("it has not listened for a holder yet")
    } else if holders().all(|holder| can_take_over(own, *holder, true)) {
        None
    } else if own.has_results {
        Some("the holder has other healthy backends")
    } else {
        Some("the health of its backends is not known yet")
    }
}

fn can_take_over(own: Offer, holder: Offer, is_preferred: bool) -> bool {
    is_preferred && own.has_results && own.digest == holder.digest || serves_alone(own, holder)
}

/// Whether the first host is known to serve, and the second not to.
fn serves_alone(first: Offer, second: Offer) -> bool {
    first.has_results && first.serving > 0 && second.has_results && second.serving == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Copy)]
    struct Host {
        is_alive: bool,
        has_link: bool,
        /// A set of two backends.
        healthy: u8,
        holds: bool,
    }

    impl Host {
        fn offer(self) -> Offer {
            let serving = self.healthy.count_ones();
            Offer { holds: self.holds, has_results: true, serving, digest: self.healthy.into() }
        }
    }

    fn decide(hosts: &[Host], rank: usize) -> bool {
        let own = hosts[rank];
        if !own.is_alive {
            return false;
        }
        let to_rival = |(index, host): (usize, &Host)| Rival {
            is_preferred: index < rank,
            presence: if host.is_alive { Presence::Alive } else { Presence::Lost },
            offer: (host.is_alive && host.has_link && own.has_link).then(|| host.offer()),
        };
        let rivals = hosts.iter().enumerate().filter(|(index, _)| *index != rank).map(to_rival);
        let link = if own.has_link { Link::Up } else { Link::Down };
        should_hold(own.offer(), link, &Vec::from_iter(rivals))
    }

    /// Lets the hosts decide in turn. Returns the holders after each decision.
    fn run(hosts: &mut [Host]) -> Vec<Vec<usize>> {
        let step = |turn: usize| {
            let rank = turn % hosts.len();
            hosts[rank].holds = decide(hosts, rank);
            (0..hosts.len()).filter(|rank| hosts[*rank].holds).collect()
        };
        (0..24).map(step).collect()
    }

    fn any_host() -> impl Strategy<Value = Host> {
        (any::<[bool; 2]>(), 0..4_u8).prop_map(|([is_alive, holds], healthy)| Host {
            is_alive,
            has_link: true,
            healthy,
            holds,
        })
    }

    proptest! {
        #[test]
        fn any_hosts_end_with_one_holder(mut hosts in prop::collection::vec(any_host(), 2..5)) {
            let holders = run(&mut hosts);
            let expected = usize::from(hosts.iter().any(|host| host.is_alive));
            prop_assert_eq!(holders[23].len(), expected);
            prop_assert!(holders[16..].iter().all(|step| *step == holders[23]), "{holders:?}");
        }

        #[test]
        fn holder_yields_only_to_a_host_with_a_link_and_its_backends(
            has_link: bool,
            healthy in 0..4_u8,
            holder_healthy in 1..4_u8,
        ) {
            let returning = Host { is_alive: true, has_link, healthy, holds: false };
            let holder = Host { has_link: true, healthy: holder_healthy, holds: true, ..returning };
            let holders = run(&mut [returning, holder]);
            prop_assert!(holders.iter().all(|step| !step.is_empty()), "{holders:?}");
            prop_assert_eq!(&holders[23], &[usize::from(!has_link || healthy != holder_healthy)]);
        }
    }
}
