//! Tests of what triggers rekeying, and of the choice of encapsulation.

use super::*;

#[test]
fn volume_limits_trigger_rekeying_and_then_remove_the_sas() {
    let policy = KeyPolicy::default();
    let usage = |packets, bytes| Usage { peer: PEER, spi: spi(2001), packets, bytes, received: 1 };
    for (soft_limit, hard_limit) in [
        (usage(policy.packets, 0), usage(2 * policy.packets, 0)),
        (usage(0, policy.bytes), usage(0, 2 * policy.bytes)),
    ] {
        let mut test = Fixture::new(&[peer(9)]);
        test.exchange(2000);
        test.now += Duration::from_secs(4);
        test.keyring.report_usage(
            usage(soft_limit.packets.saturating_sub(1), soft_limit.bytes.saturating_sub(1)),
            test.now,
        );
        test.keyring.report_usage(Usage { spi: spi(2002), ..hard_limit }, test.now);
        assert!(test.actions().is_empty(), "below the limit, or an old SA");
        test.keyring.report_usage(soft_limit, test.now);
        let [Action::Connect { conn, .. }] = test.actions()[..] else { panic!("no exchange") };
        test.keyring.closed(conn, KeyExchangeError::Broken, test.now);
        test.keyring.report_usage(soft_limit, test.now);
        assert_eq!(describe(&test.actions()), ["close"], "the retry waits for its backoff");
        let three_quarters = |limit: u64| limit / 4 * 3;
        test.keyring.report_usage(
            usage(three_quarters(hard_limit.packets), three_quarters(hard_limit.bytes)),
            test.now,
        );
        assert_eq!(describe(&test.actions()), ["alarm"]);
        test.keyring.report_usage(hard_limit, test.now);
        assert_eq!(describe(&test.actions()), ["remove Outbound 0 2000", "remove Outbound 1 2001"]);
        assert_eq!(
            (test.status().sending, test.status().failure),
            (None, Some(KeyExchangeError::Broken))
        );
    }
}

/// Only a few old epochs can be kept for their grace period.
#[test]
fn rekeying_by_volume_is_rate_limited() {
    let mut test = Fixture::new(&[peer(9)]);
    test.exchange(2000);
    let (packets, bytes, received) = (u64::MAX, u64::MAX, 1);
    let usage = Usage { peer: PEER, spi: spi(2001), packets, bytes, received };
    test.keyring.report_usage(usage, test.now);
    assert!(test.actions().is_empty(), "the SAs stay in use");
    test.now += Duration::from_secs(4);
    assert_eq!(describe(&test.actions()), ["connect"]);
}

#[test]
fn udp_encapsulation_is_used_if_either_host_requests_it() {
    for (local_udp, peer_udp) in [(None, false), (Some(true), false), (Some(false), true)] {
        let mut test = Fixture::new(&[]);
        let policy = KeyPolicy { udp_encap: local_udp, ..KeyPolicy::default() };
        test.keyring.configure(&KeyingSpec { policy, ..spec(&[peer(9)]) }, test.now);
        let conn = test.propose();
        let mut params = params();
        params.udp_encap = peer_udp;
        test.receive(conn, Message::Accept { params, sending: None });
        test.apply(conn);
        let installed = Message::Installed { spis: vec![spi(2000), spi(2001)], sending: None };
        let sas = commands(test.receive(conn, installed));
        let in_udp =
            |command: &Command| matches!(command, Command::InstallOutbound(sa) if sa.in_udp);
        assert_eq!((sas.len(), sas.iter().all(in_udp)), (2, local_udp == Some(true) || peer_udp));
    }
}

#[test]
fn unanswered_plain_esp_falls_back_to_udp() {
    let silence = Usage { peer: PEER, spi: spi(2001), packets: 16, bytes: 67, received: 0 };
    for (udp_encap, received, falls_back) in
        [(None, 0, true), (None, 1, false), (Some(false), 0, false)]
    {
        let mut test = Fixture::new(&[peer(9)]);
        let policy = KeyPolicy { udp_encap, ..KeyPolicy::default() };
        test.keyring.configure(&KeyingSpec { policy, ..spec(&[peer(9)]) }, test.now);
        test.now += Duration::from_millis(10);
        test.exchange(2000);
        let usage = Usage { received, ..silence };
        test.keyring.report_usage(usage, test.now);
        assert!(test.actions().is_empty(), "an answer takes time");
        test.now += Duration::from_secs(2);
        test.keyring.report_usage(usage, test.now);
        let actions = test.actions();
        assert_eq!(
            describe(&actions),
            if falls_back { vec!["udp fallback", "connect"] } else { vec![] }
        );
        if let Some(Action::Connect { conn, .. }) = actions.last() {
            test.keyring.connected(*conn, secret(2), test.now);
            assert!(describe(&test.actions())[0].ends_with(r#""udp_encap":true}}"#));
        }
    }
}

#[test]
fn cipher_change_triggers_immediate_rekeying() {
    let mut test = Fixture::new(&[peer(9)]);
    test.exchange(2000);
    let policy = KeyPolicy { cipher: Cipher::Aes256Gcm, ..KeyPolicy::default() };
    test.keyring.configure(&KeyingSpec { policy, ..spec(&[peer(9)]) }, test.now);
    test.now += Duration::from_millis(10);
    assert_eq!(describe(&test.actions()), ["connect"]);
}

#[test]
fn a_lasting_fault_is_logged_even_after_refusals() {
    let mut test = Fixture::new(&[peer(9)]);
    let (refused, broken) = (KeyExchangeError::Refused, KeyExchangeError::Broken);
    for (failure, count, warnings) in [(&refused, 7, 1), (&broken, 3, 0), (&broken, 7, 1)] {
        let mut actions = Vec::new();
        for _ in 0..count {
            let conn = test.next_connection();
            test.keyring.closed(conn, failure.clone(), test.now);
            actions.extend(test.actions());
        }
        actions.retain(
            |action| matches!(action, Action::LogFailure { failure: logged, .. } if logged == failure),
        );
        assert_eq!(actions.len(), warnings, "{failure}");
    }
}
