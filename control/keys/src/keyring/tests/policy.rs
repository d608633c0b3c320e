//! Tests of what triggers rekeying, and of the choice of encapsulation.

use super::*;

#[test]
fn soft_packet_or_byte_limit_triggers_rekeying_and_the_hard_limit_removes_the_sas() {
    let policy = KeyPolicy::default();
    let usage = |packets, bytes| Usage { peer: PEER, spi: spi(2001), packets, bytes, received: 1 };
    for (packets, bytes) in [(peer_state::MAX_PACKETS, 0), (0, policy.bytes)] {
        let (soft_limit, hard_limit) = (usage(packets, bytes), usage(2 * packets, 2 * bytes));
        let mut test = Fixture::with_sas();
        test.now += Duration::from_secs(4);
        assert!(
            test.report_usage(usage(packets.saturating_sub(1), bytes.saturating_sub(1))).is_empty()
        );
        assert!(test.report_usage(Usage { spi: spi(2002), ..hard_limit }).is_empty(), "an old SA");
        let [Action::Connect(conn, _)] = test.report_usage(soft_limit)[..] else { panic!("idle") };
        test.keyring.handle_event(conn, Event::Closed(KeyExchangeError::Broken), test.now);
        assert_eq!(describe(&test.report_usage(soft_limit)), ["close"], "the retry has a backoff");
        let near_limit = usage(hard_limit.packets / 4 * 3, hard_limit.bytes / 4 * 3);
        assert_eq!(describe(&test.report_usage(near_limit)), ["alarm"]);
        let removals = ["remove Outbound 0 2000", "remove Outbound 1 2001"];
        assert_eq!(describe(&test.report_usage(hard_limit)), removals);
        let Status { sending, failure, .. } = test.status();
        assert_eq!((sending, failure), (None, Some(KeyExchangeError::Broken)));
    }
}

#[test]
fn restore_of_a_snapshot_removes_all_sas_and_starts_an_exchange_at_once() {
    let mut test = Fixture::with_sas();
    test.now += Duration::from_secs(1);
    test.keyring.replace_all_keys(test.now);
    assert_eq!(describe(&test.actions()).last().unwrap(), "connect");
    let Status { sending, inbound, .. } = test.status();
    assert_eq!((sending, inbound), (None, 0));
}

/// Rekeying is rate-limited, because only a few generations of old SAs can be kept for their grace
/// period.
#[test]
fn rekeying_by_volume_is_rate_limited() {
    let mut test = Fixture::with_sas();
    let (packets, bytes, received) = (u64::MAX, u64::MAX, 1);
    let usage = Usage { peer: PEER, spi: spi(2001), packets, bytes, received };
    assert!(test.report_usage(usage).is_empty(), "the SAs stay in use");
    test.now += Duration::from_secs(4);
    assert_eq!(describe(&test.actions()), ["connect"]);
}

#[test]
fn udp_encapsulation_is_used_if_either_host_requests_it() {
    for (local_udp, peer_udp) in [(None, false), (Some(true), false), (Some(false), true)] {
        let mut test = Fixture::new(&[]);
        test.set_policy(KeyPolicy { udp_encap: local_udp, ..KeyPolicy::default() });
        let conn = test.propose();
        let mut params = sa_params();
        params.udp_encap = peer_udp;
        test.receive(conn, Message::Accept { params, sending: None });
        test.handle(conn, Event::Applied);
        let sas = commands(test.receive(conn, installed_msg(2000, None)));
        let is_udp_sa =
            |command: &Command| matches!(command, Command::InstallOutbound(sa) if sa.in_udp);
        assert_eq!(
            (sas.len(), sas.iter().all(is_udp_sa)),
            (2, local_udp == Some(true) || peer_udp)
        );
    }
}

#[test]
fn unanswered_plain_esp_falls_back_to_udp() {
    let unanswered_usage =
        Usage { peer: PEER, spi: spi(2001), packets: 16, bytes: 67, received: 0 };
    for (udp_encap, received, falls_back) in
        [(None, 0, true), (None, 1, false), (Some(false), 0, false)]
    {
        let mut test = Fixture::new(&[peer(9)]);
        test.set_policy(KeyPolicy { udp_encap, ..KeyPolicy::default() });
        test.now += Duration::from_millis(10);
        test.complete_exchange();
        let usage = Usage { received, ..unanswered_usage };
        assert!(test.report_usage(usage).is_empty(), "an answer takes time");
        test.now += Duration::from_secs(2);
        let actions = test.report_usage(usage);
        let expected: &[&str] = if falls_back { &["udp fallback", "connect"] } else { &[] };
        assert_eq!(describe(&actions), expected);
        if let Some(Action::Connect(conn, _)) = actions.last() {
            let proposal = describe(&test.handle(*conn, Event::Connected(secret(2))));
            assert!(proposal[0].ends_with(r#""udp_encap":true}}"#));
        }
    }
}

#[test]
fn repeated_peer_refusals_and_repeated_connection_errors_are_each_logged_once() {
    let mut test = Fixture::new(&[peer(9)]);
    let (refused, broken) = (KeyExchangeError::Refused, KeyExchangeError::Broken);
    for (failure, count, warnings) in [(&refused, 7, 1), (&broken, 3, 0), (&broken, 7, 1)] {
        let mut actions = Vec::new();
        for _ in 0..count {
            let conn = test.next_connection();
            actions.extend(test.handle(conn, Event::Closed(failure.clone())));
        }
        actions.retain(|action| matches!(action, Action::LogFailure(_, why) if why == failure));
        assert_eq!(actions.len(), warnings, "{failure}");
    }
}
