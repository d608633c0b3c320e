//! Tests of descriptions in an exchange, and of a peer's announced key.

use super::*;
use crate::description::tests::end;
use crate::keyring::peer_state::PREVIOUS_KEY_GRACE;
use crate::{Difference, KeyingConfig, Links};

const ANNOUNCED: Fingerprint = Fingerprint([8; 32]);

fn configure(test: &mut Fixture, fingerprint: Fingerprint, links: Links) {
    let config = KeyingConfig::from(&spec(&[Peer { fingerprint, ..peer(9) }]));
    test.keyring.configure(KeyingConfig { links, ..config }, test.now);
}

/// A host whose peer has announced a new key in their first exchange.
fn with_announcement() -> Fixture {
    let mut test = Fixture::new(&[]);
    configure(&mut test, peer(9).fingerprint, end("", "", ""));
    let conn = test.propose();
    let mut params = sa_params();
    params.describes = true;
    test.receive(conn, Message::Accept { params, sending: None });
    let mut description = end("", "", "").describe(PEER, None).unwrap();
    description.fingerprint = ANNOUNCED;
    test.receive(conn, Message::Describe(description));
    test.handle(conn, Event::Applied);
    test.receive(conn, installed_msg(2000, None));
    test.handle(conn, Event::Applied);
    assert_eq!(test.status().differences, [Difference::Fingerprint(ANNOUNCED)]);
    test
}

#[test]
fn a_changed_description_starts_an_exchange_only_with_a_peer_that_takes_it() {
    let mut older = Fixture::new(&[]);
    configure(&mut older, peer(9).fingerprint, end("", "", ""));
    older.complete_exchange();
    for (mut test, is_soon) in [(with_announcement(), true), (older, false)] {
        assert!(test.status().renewal > Some(HOUR));
        configure(&mut test, peer(9).fingerprint, end("10.1.0.0/24", "", ""));
        assert_eq!(test.status().renewal < Some(HOUR), is_soon);
    }
}

#[test]
fn sas_outlast_only_the_announced_fingerprint_and_only_briefly() {
    let mut test = with_announcement();
    configure(&mut test, Fingerprint([7; 32]), end("", "", ""));
    assert_eq!((test.status().sending, test.status().inbound), (None, 0));

    for proves_key in [true, false] {
        let mut test = with_announcement();
        configure(&mut test, ANNOUNCED, end("", "", ""));
        assert!(test.status().sending.is_some() && test.status().differences.is_empty());
        if proves_key {
            test.complete_exchange();
        }
        test.now += PREVIOUS_KEY_GRACE;
        test.actions();
        let Status { sending, inbound, .. } = test.status();
        assert_eq!((sending.is_some(), inbound > 0), (proves_key, proves_key));
    }
}
