//! Tests of what triggers rekeying, and of the choice of encapsulation.

use super::*;

#[test]
fn keys_are_renewed_by_packets_and_bytes_and_have_an_end() {
    let policy = KeyPolicy::default();
    let used = |packets, bytes| Usage { peer: PEER, spi: spi(2001), packets, bytes, received: 1 };
    for (much, most) in [
        (used(policy.packets, 0), used(2 * policy.packets, 0)),
        (used(0, policy.bytes), used(0, 2 * policy.bytes)),
    ] {
        let mut rig = Rig::new(&[peer(9)]);
        rig.exchange(2000);
        rig.now += Duration::from_secs(4);
        rig.ring.used(used(much.packets.saturating_sub(1), much.bytes.saturating_sub(1)), rig.now);
        rig.ring.used(Usage { spi: spi(2002), ..most }, rig.now);
        assert!(rig.actions().is_empty(), "one less, or by an SA of earlier days");
        rig.ring.used(much, rig.now);
        let [Action::Connect { link, .. }] = rig.actions()[..] else { panic!("no exchange") };
        rig.ring.closed(link, KeyExchangeError::Broken, rig.now);
        rig.ring.used(much, rig.now);
        assert_eq!(told(&rig.actions()), ["close"], "the next try has time");
        let part = |of: u64| of / 4 * 3;
        rig.ring.used(used(part(most.packets), part(most.bytes)), rig.now);
        assert_eq!(told(&rig.actions()), ["alarm"]);
        rig.ring.used(most, rig.now);
        assert_eq!(told(&rig.actions()), ["remove Outbound 0 2000", "remove Outbound 1 2001"]);
        assert_eq!(
            (rig.status().sending, rig.status().failure),
            (None, Some(KeyExchangeError::Broken))
        );
    }
}

/// Old SAs are kept for a while, and there is an end to their number.
#[test]
fn keys_that_are_used_up_at_once_are_not_renewed_all_the_time() {
    let mut rig = Rig::new(&[peer(9)]);
    rig.exchange(2000);
    let (packets, bytes, received) = (u64::MAX, u64::MAX, 1);
    let used = Usage { peer: PEER, spi: spi(2001), packets, bytes, received };
    rig.ring.used(used, rig.now);
    assert!(rig.actions().is_empty(), "they go on until there are others");
    rig.now += Duration::from_secs(4);
    assert_eq!(told(&rig.actions()), ["connect"]);
}

#[test]
fn packets_are_in_udp_if_either_host_wants_that() {
    for (ours, theirs) in [(None, false), (Some(true), false), (Some(false), true)] {
        let mut rig = Rig::new(&[]);
        let policy = KeyPolicy { udp_encap: ours, ..KeyPolicy::default() };
        rig.ring.follow(&KeyingSpec { policy, ..wish(&[peer(9)]) }, rig.now);
        let link = rig.connects();
        rig.ring.connected(link, secret(1), rig.now);
        rig.actions();
        let mut terms = terms();
        terms.udp_encap = theirs;
        rig.hear(link, Message::Accept { terms, sending: None });
        rig.apply(link);
        let theirs_too = Message::Installed { spis: vec![spi(2000), spi(2001)], sending: None };
        let sas = commands(rig.hear(link, theirs_too));
        let in_udp =
            |command: &Command| matches!(command, Command::InstallOutbound(sa) if sa.in_udp);
        assert_eq!((sas.len(), sas.iter().all(in_udp)), (2, ours == Some(true) || theirs));
    }
}

#[test]
fn esp_of_which_nothing_comes_back_goes_over_to_udp() {
    let silence = Usage { peer: PEER, spi: spi(2001), packets: 16, bytes: 67, received: 0 };
    for (udp_encap, received, goes_over) in
        [(None, 0, true), (None, 1, false), (Some(false), 0, false)]
    {
        let mut rig = Rig::new(&[peer(9)]);
        let policy = KeyPolicy { udp_encap, ..KeyPolicy::default() };
        rig.ring.follow(&KeyingSpec { policy, ..wish(&[peer(9)]) }, rig.now);
        rig.now += Duration::from_millis(10);
        rig.exchange(2000);
        let used = Usage { received, ..silence };
        rig.ring.used(used, rig.now);
        assert!(rig.actions().is_empty(), "an answer takes time");
        rig.now += Duration::from_secs(2);
        rig.ring.used(used, rig.now);
        let actions = rig.actions();
        assert_eq!(told(&actions), if goes_over { vec!["detour", "connect"] } else { vec![] });
        if let Some(Action::Connect { link, .. }) = actions.last() {
            rig.ring.connected(*link, secret(2), rig.now);
            assert!(told(&rig.actions())[0].ends_with(r#""udp_encap":true}}"#));
        }
    }
}

#[test]
fn another_cipher_is_agreed_on_at_once() {
    let mut rig = Rig::new(&[peer(9)]);
    rig.exchange(2000);
    let policy = KeyPolicy { cipher: Cipher::Aes256Gcm, ..KeyPolicy::default() };
    rig.ring.follow(&KeyingSpec { policy, ..wish(&[peer(9)]) }, rig.now);
    rig.now += Duration::from_millis(10);
    assert_eq!(told(&rig.actions()), ["connect"]);
}

#[test]
fn a_lasting_fault_is_logged_even_after_refusals() {
    let mut rig = Rig::new(&[peer(9)]);
    let (refused, broken) = (KeyExchangeError::Refused, KeyExchangeError::Broken);
    for (failure, count, warnings) in [(&refused, 7, 1), (&broken, 3, 0), (&broken, 7, 1)] {
        let mut actions = Vec::new();
        for _ in 0..count {
            let link = rig.connects();
            rig.ring.closed(link, failure.clone(), rig.now);
            actions.extend(rig.actions());
        }
        actions
            .retain(|it| matches!(it, Action::Warn { failure: logged, .. } if logged == failure));
        assert_eq!(actions.len(), warnings, "{failure}");
    }
}
