use super::*;

const MEMBER: Schedule = Schedule { probes: Probes::Paths, has_alternative: false };
const HUB: Schedule = Schedule { probes: Probes::None, has_alternative: true };

const fn site(has_nat: bool, interval: u32) -> Schedule {
    Schedule { probes: Probes::Keepalives { has_nat, interval }, has_alternative: false }
}

/// A peer with an encrypted tunnel.
#[derive(Default)]
struct Peer {
    liveness: Liveness,
    schedule: Schedule,
    counts: [u64; 2],
}

impl Peer {
    fn new(schedule: Schedule) -> Self {
        Self { schedule, ..Self::default() }
    }

    /// Simulates one round per character. Before it, `s` sends a packet, `r` receives one, `b` does
    /// both, `k` answers a keepalive, `n` receives the peer's role, and `d` a notice of a drain. `+` in
    /// `replies` answers the round's probes. `show` also gets their number.
    fn run(&mut self, events: &str, replies: &str, show: fn(&Liveness, usize) -> char) -> String {
        let round = |(event, reply)| {
            let probes = self.round(event, reply == '+');
            show(&self.liveness, probes)
        };
        events.chars().zip(replies.chars().cycle()).map(round).collect()
    }

    fn round(&mut self, event: char, is_answered: bool) -> usize {
        self.counts[0] += u64::from(matches!(event, 's' | 'b'));
        self.counts[1] += u64::from(!matches!(event, 's' | '.'));
        match event {
            'k' => {
                self.liveness.on_notice(true, &Notice::Keepalive);
                self.send_own_frame();
            }
            'n' => self.liveness.on_notice(true, &Notice::Role { is_hub: true, is_reply: true }),
            'd' => self.liveness.on_notice(true, &Notice::Drain { is_drained: true, asks: false }),
            _ => {}
        }
        self.liveness.tick([(self.counts, Schedule::default()), (self.counts, self.schedule)], 0);
        let probes = self.liveness.tunnel(true).open_probes;
        for _ in 0..probes {
            self.send_own_frame();
            self.counts[1] += u64::from(is_answered);
            assert!(!is_answered || self.liveness.on_reply(true));
        }
        probes
    }

    fn send_own_frame(&mut self) {
        self.counts[0] += 1;
        self.liveness.on_own_frame(true, 0);
    }

    /// The rounds, from 1, after which new keys are due.
    fn rekey_rounds(mut self, events: &str) -> Vec<usize> {
        let marks = self.run(events, "-", |it, _| mark(it.tunnel(true).needs_keys()));
        marks.match_indices('x').map(|(index, _)| index + 1).collect()
    }
}

const fn mark(is_set: bool) -> char {
    if is_set { 'x' } else { '.' }
}

/// `k` for a keepalive, or `O` or `N` for a fault.
fn keepalives(schedule: Schedule, events: &str, replies: &str) -> String {
    Peer::new(schedule).run(events, replies, |it, probes| match it.tunnel(true).fault() {
        Some(Fault::ReceivesOnly) => 'O',
        Some(Fault::ReceivesNothing) => 'N',
        None if probes > 0 => 'k',
        None => '.',
    })
}

/// The number of probes, or `B` while the backends are avoided.
fn path_probes(events: &str, replies: &str) -> String {
    Peer::new(MEMBER).run(events, replies, |it, probes| match it.avoidance() {
        Some(Avoidance::Tunnels { vxlan: false, esp: true }) => 'B',
        _ => char::from(b"0123"[probes]),
    })
}

fn state(liveness: &Liveness, _: usize) -> char {
    match liveness.state() {
        State::Up => '.',
        State::Recovering(_) => 'r',
        State::Drained => 'd',
        State::OneWay => 'O',
        State::Down => 'D',
    }
}

#[test]
fn a_path_with_nat_always_gets_keepalives() {
    assert_eq!(keepalives(site(true, 2), "....bbbb", "+"), "k.k.k.k.");
}

#[test]
fn rare_keepalives_come_from_one_host_and_find_a_fault_soon_after_traffic() {
    let rare = |events, replies| keepalives(site(true, 6), events, replies);
    assert_eq!(rare("..............", "+"), "k.....k.....k.");
    assert_eq!(rare("k.....k.........", "+"), "..............k.");
    assert_eq!(rare("..s........", "+----------"), "k...kkkkNNN");
    assert_eq!(rare("kkkkkkk", "-"), ".kkkkOO");
}

#[test]
fn a_path_without_nat_gets_keepalives_only_in_doubt() {
    assert_eq!(keepalives(site(false, 2), "....bbbb....", "+"), "............");
    assert_eq!(keepalives(site(false, 2), "ssssssssssssss", "+"), "..k.........k.");
    assert_eq!(keepalives(site(false, 2), ".k.k........", "+"), ".k..........");
}

#[test]
fn lost_keepalives_show_which_direction_works() {
    assert_eq!(keepalives(site(true, 2), "..........", "+-------++"), "k.kkkkNNk.");
    assert_eq!(keepalives(site(true, 2), "kk........", "+-------++"), "k.kkkkNNk.");
    assert_eq!(keepalives(site(true, 2), "kkkkkkkkkk", "+-------++"), "k.kkkkOOk.");
    assert_eq!(keepalives(site(false, 2), "s.........", "--------++"), "..kkkkNNk.");
}

#[test]
fn a_peer_with_an_alternative_is_tested_when_it_is_new_and_while_it_has_traffic() {
    for schedule in [HUB, Schedule { has_alternative: true, ..site(false, 25) }] {
        assert_eq!(keepalives(schedule, "...bb...k...", "+"), "k..kk.......");
        let states = |events| Peer::new(schedule).run(events, "+-----", state);
        assert_eq!(states("b.ssss"), "...DDD");
        assert_eq!(states("b.bbbb"), "....DD");
        assert_eq!(states("b.bkkk"), "....OO");
    }
}

#[test]
fn a_peer_that_returns_ranks_between_those_that_are_up_and_down_for_ten_rounds() {
    let mut peer = Peer::new(HUB);
    assert_eq!(peer.run("..............", "---+", state), ".DDrrrrrrrrrr.");
    assert!([State::Up, State::Recovering(1), State::Recovering(10), State::Down].is_sorted());
    peer.liveness.set_unusable(true);
    assert_eq!(peer.liveness.state(), State::Down);
    peer.liveness.set_unusable(false);
    assert_eq!(peer.run("..........", "+", state), "rrrrrrrrr.");
}

#[test]
fn a_drain_lasts_until_the_peers_daemon_runs_without_repeating_it() {
    let drained = |events| Peer::default().run(events, "+", |it, _| mark(it.is_drained()));
    assert_eq!(drained(".dnndnndnn"), ".xxxxxxxxx");
    assert_eq!(drained("dnbbbbbbbb"), "xxxxxxxxxx", "a stopped host forwards offloaded flows");
    assert_eq!(drained("d...nnn.nn"), "xxxxxxxxx.");
}

#[test]
fn a_hot_restart_keeps_the_state() {
    for (events, replies, later) in [("sss", "-", "DD"), ("d", "+", "dd"), ("...", "--+", "rr")] {
        let mut old = Peer::new(HUB);
        old.run(events, replies, state);
        let json = serde_json::to_string(&old.liveness).unwrap();
        let mut new = Peer { liveness: serde_json::from_str(&json).unwrap(), ..old };
        assert_eq!(new.liveness.state(), old.liveness.state());
        assert_eq!(new.run("..", if later == "DD" { "-" } else { "+" }, state), later);
    }
}

#[test]
fn a_faulty_tunnel_without_nat_gets_new_keys_ever_more_rarely() {
    // The first keepalive is that of the third round.
    let rounds = Peer::new(site(false, 2)).rekey_rounds(&"s".repeat(101));
    assert_eq!(rounds, [5, 10, 20, 40, 80].map(|lost| lost + 2));
}

#[test]
fn a_silent_peer_gets_fewer_keepalives_and_new_keys_every_five_rounds() {
    let mut peer = Peer::new(site(true, 2));
    assert_eq!((0..100).map(|_| peer.round('.', false)).sum::<usize>(), 60 + 8);
    let rounds = Peer::new(site(true, 2)).rekey_rounds(&".".repeat(100));
    assert!(rounds.into_iter().eq((5..=100).step_by(5)));
}

#[test]
fn without_keepalives_only_sending_without_receiving_renews_keys_and_ever_more_rarely() {
    let rekey_rounds = |events: String| Peer::default().rekey_rounds(&events);
    assert_eq!(rekey_rounds("s".repeat(67)), [8, 16, 32, 64]);
    assert_eq!(rekey_rounds("b".repeat(40) + &"s".repeat(27)), [48, 56]);
    assert!(rekey_rounds("ssssssb".repeat(10)).is_empty());
    assert!(rekey_rounds("s".repeat(7) + &".".repeat(60)).is_empty());
}

#[test]
fn a_members_working_tunnel_is_probed_once_and_then_only_while_in_use() {
    assert_eq!(path_probes("...........", "+"), "10000000000");
    assert_eq!(path_probes("..s......s.", "+"), "10000000000");
    assert_eq!(path_probes("..ssssss...", "+"), "10010101000");
}

#[test]
fn a_members_tunnel_is_blocked_after_three_lost_rounds_until_a_reply() {
    assert_eq!(path_probes("...........", "------+++++"), "133BBB30000");
    assert_eq!(path_probes("..s.s......", "+--------++"), "1000133BB30");
    assert_eq!(path_probes("sssssssssss", "+---+++++++"), "10133010101");
}

#[test]
fn a_silent_peer_is_missing_unless_it_answers_its_rare_keepalives() {
    let missing = |schedule, events, replies| {
        Peer::new(schedule).run(events, replies, |it, _| mark(it.is_missing_for(5)))
    };
    assert_eq!(missing(Schedule::default(), ".rr......", "+"), "x......xx");
    assert_eq!(missing(site(true, 9), "...............", "+--------------"), ".............xx");
    assert_eq!(missing(site(true, 2), "rrrrrrr", "-------"), "....xxx");
}

#[test]
fn own_frames_are_no_traffic_even_if_they_are_counted_a_round_later() {
    let mut liveness = Liveness::default();
    let mut round = |own_bytes, sent_bytes| {
        liveness.on_own_frame(true, own_bytes);
        liveness.tick(Default::default(), sent_bytes)
    };
    let rounds = [(1400, 1467), (1400, 1467), (0, 2867), (1400, 2867), (0, 2867), (0, 3124)];
    assert_eq!(rounds.map(|(own, total)| round(own, total)), [67, 0, 0, 0, 0, 257]);
}
