//! Checks the settings that can limit a card's packet rate, and prints the commands that change
//! them. The advice is that of AF_XDP's users, such as Firedancer: one queue for each polling core,
//! on the card's NUMA node, with the card's interrupts elsewhere.

mod facts;

use hostnet::firewall::shell_word;

use crate::{Check, Setup};
use facts::{Card, Cpus, Limited, Machine};

/// The receive descriptors that hold a burst while the card's interrupt waits.
const RING_FRAMES: u32 = 1024;

/// The threads that poll cards: the daemon's workers, or the generator's cores.
#[derive(Debug, Clone, Copy)]
pub enum Pollers<'a> {
    /// The CPU of each worker; `None` if it is not pinned.
    Workers(&'a [Option<usize>]),
    /// The CPUs of `heddle gen --cores`.
    Generator(&'a [usize]),
}

/// Checks the cards that heddle polls, and the hash of an underlay with sockets.
pub fn check_used_cards(setup: &Setup, pollers: Pollers<'_>) -> Vec<Check> {
    let is_polled = |device: &&crate::Device| {
        device.kind == "device" || device.io.as_ref().is_some_and(|io| io.starts_with("af_xdp"))
    };
    let (polled, others): (Vec<_>, Vec<_>) =
        setup.devices.iter().filter(|it| !it.name.is_empty()).partition(is_polled);
    let mut checks = check_cards(polled.iter().map(|device| &*device.name), pollers);
    let underlay =
        others.iter().filter(|device| device.kind == "underlay" && !setup.peers.is_empty());
    checks.extend(
        underlay.flat_map(|device| Card::read_all(&device.name)).map(|card| card.check_hash()),
    );
    checks
}

/// Checks the cards that these devices are, or are built on. Virtual devices have no checks.
pub fn check_cards<'a>(devices: impl Iterator<Item = &'a str>, pollers: Pollers<'_>) -> Vec<Check> {
    let mut cards = Vec::from_iter(devices.flat_map(Card::read_all));
    cards.sort_by(|left, right| left.name.cmp(&right.name));
    cards.dedup_by(|left, right| left.name == right.name);
    if cards.is_empty() { Vec::new() } else { Machine::read().check(&cards, pollers) }
}

impl Pollers<'_> {
    fn count(self) -> u32 {
        let count = match self {
            Self::Workers(cpus) => cpus.len(),
            Self::Generator(cpus) => cpus.len(),
        };
        count.try_into().unwrap_or(u32::MAX)
    }

    fn pinned(self) -> Cpus {
        match self {
            Self::Workers(cpus) => cpus.iter().flatten().copied().collect(),
            Self::Generator(cpus) => cpus.iter().copied().collect(),
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Workers(_) => "workers",
            Self::Generator(_) => "generator threads",
        }
    }

    fn how_to_pin(self, cpus: &Cpus) -> String {
        match self {
            Self::Workers(_) => {
                format!("set `workers = [{}]` in [host], and restart heddle", list(cpus))
            }
            Self::Generator(_) => format!("use `--cores {}`", list(cpus)),
        }
    }
}

impl Machine {
    fn check(&self, cards: &[Card], pollers: Pollers<'_>) -> Vec<Check> {
        let check_card = |card: &Card| {
            [
                card.check_queues(pollers),
                self.check_interrupts(card, pollers),
                self.check_node(card, pollers),
                card.check_ring(),
                card.check_hash(),
                card.check_pause_frames(pollers),
            ]
        };
        cards.iter().flat_map(check_card).chain([self.check_irqbalance(pollers)]).collect()
    }

    fn check_interrupts(&self, card: &Card, pollers: Pollers<'_>) -> Check {
        let (check, noun) = (card.check("interrupts"), pollers.noun());
        let busy = self.with_siblings(&pollers.pinned());
        let local = self.local_cpus(card);
        let free =
            [local, &self.online].map(|cpus| cpus - &busy).into_iter().find(|it| !it.is_empty());
        let Some(free) = free.filter(|_| !busy.is_empty() && !card.interrupts.is_empty()) else {
            return match card.interrupts.is_empty() {
                true => check.skip("the kernel does not list them"),
                false if busy.is_empty() => check.skip(format!("the {noun} are not pinned")),
                false => check.ok(format!("no core is free of {noun}")),
            };
        };
        let misplaced = card.interrupts.iter().filter(|(_, cpus)| !cpus.is_subset(&free));
        let misplaced = Vec::from_iter(misplaced.map(|(number, _)| number.to_string()));
        if misplaced.is_empty() {
            return check.ok(format!("none is on a core of the {noun}"));
        }
        check.warn(
            format!(
                "{} of {} are on a core of the {noun}, or on another NUMA node",
                misplaced.len(),
                card.interrupts.len()
            ),
            format!(
                "for irq in {}; do echo {} > /proc/irq/$irq/smp_affinity_list; done",
                misplaced.join(" "),
                list(&free)
            ),
        )
    }

    fn check_node(&self, card: &Card, pollers: Pollers<'_>) -> Check {
        let (check, noun, local) = (card.check("NUMA node"), pollers.noun(), self.local_cpus(card));
        let Some(node) = card.node.filter(|_| *local != self.online) else {
            return check.ok("all CPUs are equally near");
        };
        let pinned = pollers.pinned();
        if pinned.is_subset(local) && !pinned.is_empty() {
            return check.ok(format!("the card and the {noun} are on node {node}"));
        }
        let is_first_thread =
            |cpu: &&usize| self.siblings.get(cpu).is_none_or(|it| it.first() == Some(cpu));
        let better = local.iter().filter(is_first_thread).rev().take(pollers.count() as usize);
        check.warn(
            format!("the card is on node {node}, but not all {noun} are"),
            pollers.how_to_pin(&better.copied().collect()),
        )
    }

    fn check_irqbalance(&self, pollers: Pollers<'_>) -> Check {
        let check = Check::new("card", "irqbalance");
        let (busy, noun) = (self.with_siblings(&pollers.pinned()), pollers.noun());
        match &self.irqbalance {
            None => check.ok("not running"),
            Some(_) if busy.is_empty() => check.ok(format!("running, and the {noun} are not pinned")),
            Some(banned) if busy.is_subset(banned) => check.ok(format!("leaves the cores of the {noun} alone")),
            Some(_) => check.warn(
                format!("it can move interrupts to the cores of the {noun}"),
                format!(
                    "systemctl stop irqbalance; or set IRQBALANCE_BANNED_CPULIST={} in /etc/default/irqbalance or /etc/sysconfig/irqbalance",
                    list(&busy)
                ),
            ),
        }
    }

    fn local_cpus(&self, card: &Card) -> &Cpus {
        let cpus = card.node.and_then(|node| self.nodes.get(&node));
        cpus.filter(|cpus| !cpus.is_empty()).unwrap_or(&self.online)
    }

    fn with_siblings(&self, cpus: &Cpus) -> Cpus {
        cpus.iter()
            .filter_map(|cpu| self.siblings.get(cpu))
            .flatten()
            .chain(cpus)
            .copied()
            .collect()
    }
}

impl Card {
    fn check(&self, aspect: &str) -> Check {
        Check::new("card", format!("{} {aspect}", self.name))
    }

    fn check_queues(&self, pollers: Pollers<'_>) -> Check {
        let (check, count, noun) = (self.check("queues"), pollers.count(), pollers.noun());
        let Some(Limited { current, maximum }) = self.queues else {
            return check.skip("the driver has no combined queues");
        };
        let best = count.min(maximum);
        let fix = format!(
            "ethtool -L {} combined {best}, after `heddle stop --detach`; \
             ice and i40e also need `rmmod irdma`",
            shell_word(&self.name)
        );
        let detail = format!("queues: {current}, {noun}: {count}");
        match current.cmp(&best) {
            std::cmp::Ordering::Less => {
                check.warn(format!("{detail}, so some receive nothing from it"), fix)
            }
            std::cmp::Ordering::Greater => {
                check.warn(format!("{detail}, so each polls several"), fix)
            }
            std::cmp::Ordering::Equal if best < count => {
                check.ok(format!("{detail}; the card has no more"))
            }
            std::cmp::Ordering::Equal => check.ok(detail),
        }
    }

    fn check_ring(&self) -> Check {
        let check = self.check("ring");
        let Some(Limited { current, maximum }) = self.ring else {
            return check.skip("the driver does not report its size");
        };
        let best = maximum.min(RING_FRAMES);
        if current >= best {
            return check.ok(format!("{current} receive descriptors of at most {maximum}"));
        }
        let fix =
            format!("ethtool -G {} rx {best}, while heddle is stopped", shell_word(&self.name));
        check.warn(
            format!("only {current} receive descriptors, so a longer burst can be dropped"),
            fix,
        )
    }

    fn check_pause_frames(&self, pollers: Pollers<'_>) -> Check {
        let check = self.check("pause frames");
        match (self.uses_pause_frames, pollers) {
            (None, _) => check.skip("the driver does not report them"),
            (Some(false), _) => check.ok("off"),
            (Some(true), Pollers::Workers(_)) => check.ok("on, so overload can pause the link"),
            (Some(true), Pollers::Generator(_)) => check.warn(
                "on, so an overloaded end slows the other down, which hides its loss",
                format!("ethtool -A {} autoneg off rx off tx off", shell_word(&self.name)),
            ),
        }
    }

    fn check_hash(&self) -> Check {
        let check = self.check("hash");
        let families = ["udp4", "udp6"].into_iter().zip(self.hashes_ports);
        let commands = families.filter(|(_, has_ports)| *has_ports == Some(false));
        let commands = commands.map(|(flow, _)| {
            format!("ethtool -N {} rx-flow-hash {flow} sdfn", shell_word(&self.name))
        });
        let commands = Vec::from_iter(commands);
        if self.queues.is_some_and(|queues| queues.maximum == 1) {
            check.ok("the card has one queue")
        } else if self.hashes_ports == [None; 2] {
            check.skip("the driver does not report it")
        } else if commands.is_empty() {
            check.ok("includes UDP ports")
        } else {
            check.warn(
                "omits UDP ports, so a tunnel, and all UDP between two hosts, arrives on one queue",
                commands.join("; "),
            )
        }
    }
}

fn list(cpus: &Cpus) -> String {
    Vec::from_iter(cpus.iter().map(usize::to_string)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two nodes of four cores. CPUs n and n + 8 are the threads of one core.
    fn machine(irqbalance: Option<Cpus>) -> Machine {
        let on_node = |node| (0..16).filter(|cpu| cpu % 8 / 4 == node).collect();
        Machine {
            online: (0..16).collect(),
            nodes: [(0, on_node(0)), (1, on_node(1))].into(),
            siblings: (0..16).map(|cpu| (cpu, [cpu % 8, cpu % 8 + 8].into())).collect(),
            irqbalance,
        }
    }

    fn tuned_card() -> Card {
        Card {
            name: "eth 1".to_owned(),
            queues: Some(Limited { current: 2, maximum: 64 }),
            ring: Some(Limited { current: 1024, maximum: 4096 }),
            hashes_ports: [Some(true); 2],
            uses_pause_frames: Some(true),
            node: Some(1),
            interrupts: [(67, [4].into()), (68, [13].into())].into(),
        }
    }

    fn fixes(machine: &Machine, card: Card, pollers: Pollers<'_>) -> Vec<String> {
        machine.check(&[card], pollers).into_iter().filter_map(|check| check.fix).collect()
    }

    #[test]
    fn a_tuned_card_has_no_warning() {
        for machine in [None, Some([6, 7, 14, 15].into())].map(machine) {
            assert_eq!(
                fixes(&machine, tuned_card(), Pollers::Workers(&[Some(6), Some(7)])),
                [""; 0]
            );
        }
    }

    #[test]
    fn each_limit_gets_its_command() {
        let card = Card {
            queues: Some(Limited { current: 16, maximum: 64 }),
            ring: Some(Limited { current: 256, maximum: 4096 }),
            hashes_ports: [Some(false), None],
            // On a poller's sibling, on the other node, and in a good place.
            interrupts: [(67, [15].into()), (68, [0].into()), (69, [4].into())].into(),
            ..tuned_card()
        };
        let fixes = fixes(&machine(Some(Cpus::new())), card, Pollers::Generator(&[3, 7]));
        let expected = [
            "ethtool -L 'eth 1' combined 2,",
            "for irq in 67 68; do echo 4,5,6,12,13,14 >",
            "use `--cores 6,7`",
            "ethtool -G 'eth 1' rx 1024",
            "ethtool -N 'eth 1' rx-flow-hash udp4 sdfn",
            "ethtool -A 'eth 1' autoneg off rx off tx off",
            "systemctl stop irqbalance; or set IRQBALANCE_BANNED_CPULIST=3,7,11,15 ",
        ];
        assert_eq!(fixes.len(), expected.len(), "{fixes:?}");
        assert!(fixes.iter().zip(expected).all(|(fix, start)| fix.starts_with(start)), "{fixes:?}");
    }

    #[test]
    fn the_drivers_limits_are_respected() {
        let card = Card {
            queues: Some(Limited { current: 1, maximum: 1 }),
            ring: Some(Limited { current: 256, maximum: 256 }),
            hashes_ports: [Some(false); 2],
            node: None,
            ..tuned_card()
        };
        assert_eq!(fixes(&machine(None), card, Pollers::Workers(&[None; 2])), [""; 0]);
    }
}
