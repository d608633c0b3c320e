//! The error of a command is a sentence about that command, in the words of its flags.

use tests::prelude::*;

/// Each command, and the start of its error.
const ERRORS: [(&str, &str); 14] = [
    ("network create web", "the network `web` already exists in the configuration file"),
    (
        "network create shop --subnet 10.0.8.1/24",
        "cannot create the network `shop`: --subnet cannot be \"10.0.8.1/24\": it needs a prefix",
    ),
    (
        "network create shop --vni 67",
        "cannot create the network `shop`: --vni is valid only for --driver overlay, not with \
         --driver bridge",
    ),
    (
        "network update own --subnet 10.0.7.0/24",
        "cannot update the network `own`: `m` would be invalid: `address` cannot be `10.77.0.5`",
    ),
    ("network rm own", "the network `own` is in use (endpoint `m`)"),
    ("endpoint rm m?x", "no endpoint can have the name `m?x`"),
    ("endpoint update n --dscp ef", "there is no endpoint `n`"),
    (
        "endpoint create n --kind memory --network shop",
        "cannot create the endpoint `n`: there is no network `shop`",
    ),
    (
        "endpoint create n --kind memory --network own --address 10.77.0.5",
        "cannot create the endpoint `n`: --address cannot be `10.77.0.5`: it needs an address not \
         used by port `m`",
    ),
    (
        "endpoint update m --rate fast",
        "cannot update the endpoint `m`: --rate cannot be \"fast\": it needs a rate",
    ),
    ("guest create vm", "cannot create the guest `vm`: --network is missing"),
    (
        "service create s --network own --port 80 --health http,fall=0",
        "cannot create the service `s`: `fall` of --health cannot be 0",
    ),
    (
        "peer create p --address 192.0.2.12",
        "cannot create the peer `p`: a peer needs an [underlay]",
    ),
    (
        "remote create r --network own --peer p --address 10.77.0.9",
        "cannot create the remote `r`: there is no peer `p`",
    ),
];

#[test]
fn a_refusal_names_the_action_the_object_and_the_flag() {
    let testbed = Testbed::start(Plan::new().network("web", ""));
    testbed.run("network create own --subnet 10.77.0.0/24");
    testbed.run("endpoint create m --kind memory --network own --address 10.77.0.5");
    for (command, expected) in ERRORS {
        let error = testbed.error_of(command);
        assert!(error.starts_with(&format!("error: {expected}")), "{command}: {error}");
    }
    let output = testbed.command("endpoint update m --unset dcsp").output().unwrap();
    assert_contains(&String::from_utf8_lossy(&output.stderr), "there is no key `dcsp`");
}
