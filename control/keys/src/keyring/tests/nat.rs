//! NAT detection, and which host starts the exchanges.

use std::net::IpAddr;

use super::*;
use crate::Path;
use crate::path::Addresses;

const OWN: [u8; 4] = [192, 0, 2, 100];
const PUBLIC: [u8; 4] = [192, 0, 2, 9];
const PRIVATE: [u8; 4] = [10, 0, 0, 9];

fn fixture(reachability: Reachability) -> Fixture {
    let mut fixture = Fixture::new(&[]);
    let has_address = reachability != Reachability::AnyAddress;
    let peer = Peer { address: if has_address { PUBLIC } else { [0; 4] }.into(), ..peer(9) };
    fixture.keyring.configure(KeyingConfig::new(spec(&[peer]), |_| reachability), HOUR);
    fixture
}

/// The parameters of a peer that has the address `own`, and sees this host at `seen`.
fn params(own: [u8; 4], seen: [u8; 4]) -> SaParameters {
    let mut params = sa_params();
    params.addresses =
        Some(Addresses { own: own.into(), peer: Some(seen.into()), answers_probes: true });
    params
}

/// Completes an exchange that the peer starts from [`PUBLIC`]. Returns the reported path, and
/// whether ESP is sent in UDP.
fn respond(fixture: &mut Fixture, params: SaParameters) -> (Option<Path>, bool) {
    let conn = fixture.accept(9);
    fixture.keyring.set_source(conn, PUBLIC.into());
    fixture.receive(conn, Message::Propose(params));
    let actions = fixture.receive(conn, installed_msg(2000, None));
    fixture.handle(conn, Event::Applied);
    fixture.receive(conn, Message::Sending(spi(1000)));
    outcome(&actions)
}

fn initiate(fixture: &mut Fixture, params: SaParameters) -> (Option<Path>, bool) {
    let conn = fixture.next_connection();
    fixture.handle(conn, Event::Connected(secret(1)));
    fixture.receive(conn, Message::Accept { params, sending: None });
    fixture.handle(conn, Event::Applied);
    let actions = fixture.receive(conn, installed_msg(2000, None));
    fixture.handle(conn, Event::Applied);
    outcome(&actions)
}

fn outcome(actions: &[Action]) -> (Option<Path>, bool) {
    let (path, commands) = match actions {
        [Action::Report(_, PathEvent::Negotiated(path)), Action::Apply { commands, .. }] => {
            (*path, commands)
        }
        [Action::Apply { commands, .. }] => (None, commands),
        other => panic!("{other:?}"),
    };
    let Some(Command::InstallOutbound(sa)) = commands.last() else { panic!("{commands:?}") };
    (path, sa.in_udp)
}

fn path(is_behind_nat: bool, is_peer_behind_nat: bool, is_passive: bool) -> Option<Path> {
    Some(Path {
        peer_address: IpAddr::from(PUBLIC),
        is_behind_nat,
        is_peer_behind_nat,
        is_passive,
        local_address: None,
    })
}

#[test]
fn differing_addresses_show_nat_and_select_udp() {
    use Reachability::{AnyAddress, Direct, Unknown};
    for (reachability, params, expected) in [
        (Unknown, params(PUBLIC, OWN), (path(false, false, false), false)),
        (Unknown, params(PRIVATE, OWN), (path(false, true, true), true)),
        (Unknown, params(PUBLIC, PRIVATE), (path(true, false, false), true)),
        (AnyAddress, params(PUBLIC, OWN), (path(false, true, true), true)),
        (Direct, params(PRIVATE, OWN), (None, false)),
        (Unknown, sa_params(), (None, false)),
    ] {
        assert_eq!(respond(&mut fixture(reachability), params), expected, "{params:?}");
    }
    let outcome = initiate(&mut fixture(Unknown), params(PRIVATE, OWN));
    assert_eq!(outcome, (path(false, true, false), true), "its port is forwarded");
}

#[test]
fn a_passive_host_asks_for_keys_and_reports_that_none_come() {
    let mut fixture = fixture(Reachability::Unknown);
    respond(&mut fixture, params(PRIVATE, OWN));
    fixture.keyring.request_rekey(PEER, fixture.now);
    assert!(fixture.keyring.next_timeout().unwrap() > fixture.now + 12 * HOUR);
    for failure in [None, Some(KeyExchangeError::Silent)] {
        fixture.now = fixture.keyring.next_timeout().unwrap();
        let actions = fixture.actions();
        std::assert_matches!(actions[..], [Action::Report(PEER, PathEvent::RekeyDue)]);
        assert_eq!(fixture.keyring.status(fixture.now)[0].failure, failure);
    }
}

#[test]
fn a_peer_without_an_address_is_never_contacted() {
    let mut fixture = fixture(Reachability::AnyAddress);
    for _ in 0..67 {
        fixture.now = fixture.keyring.next_timeout().unwrap();
        assert!(fixture.actions().is_empty());
    }
}

#[test]
fn the_host_behind_nat_rekeys_at_the_peers_interval_and_on_request() {
    let mut fixture = fixture(Reachability::Unknown);
    let mut short_lived = SaParameters::new(Cipher::Aes256Gcm, 3, 2 * HOUR);
    short_lived.addresses = params(PUBLIC, PRIVATE).addresses;
    initiate(&mut fixture, short_lived);
    let delay = |fixture: &Fixture| fixture.keyring.next_timeout().unwrap() - fixture.now;
    assert!((HOUR * 9 / 10..=HOUR).contains(&delay(&fixture)), "{:?}", delay(&fixture));
    fixture.keyring.request_rekey(PEER, fixture.now);
    assert_eq!(delay(&fixture), Duration::from_secs(4));
}
