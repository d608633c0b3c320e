//! The replacement of a site's key.

use perf::lab::traffic::Pair;
use tests::prelude::*;

use super::ends::{OFFICE, link_problems, start, wait_until_agreed};
use super::internet::{Internet, Line, SERVER};

const UNACCEPTED: &str = "has not accepted this host's new key";

fn fingerprint(internet: &Internet, site: usize, flags: &[&str]) -> String {
    let file = internet.sites[site].directory.join("host.toml");
    let mut command = Command::new(heddle());
    stdout_of(command.arg("fingerprint").args(flags).arg("--config").arg(file)).trim().to_owned()
}

/// Begins to replace a site's key. Returns the old and the new fingerprint.
fn replace(internet: &Internet, site: usize) -> [String; 2] {
    let [old, new] = [&[][..], &["--replace"]].map(|flags| fingerprint(internet, site, flags));
    assert_ne!(old, new);
    assert_eq!(fingerprint(internet, site, &[]), new);
    [old, new]
}

fn traffic(internet: &Internet, from: usize, to: usize) -> Paced {
    let [client, server] = [from, to].map(|site| internet.sites[site].machine.netns());
    let pair = Pair { client, server, address: internet.addresses(to)[0] };
    let flow = Paced::start(&pair, Duration::from_millis(2));
    flow.wait_for_arrival();
    flow
}

fn wait_until_finished(internet: &Internet, site: usize) {
    let file = internet.sites[site].directory.join("state/link-identity-1.pem");
    wait_within("the previous key is gone", CONVERGENCE_TIMEOUT, || file.exists());
    wait_until_agreed(internet);
}

#[test]
fn an_office_replaces_its_key_without_loss_and_the_old_one_ends() {
    let mut internet = start();
    let flows = [traffic(&internet, OFFICE, SERVER), traffic(&internet, SERVER, OFFICE)];
    let [old, new] = replace(&internet, OFFICE);
    internet.wait_for_problem(SERVER, &format!("announces the fingerprint {new}"));
    assert_contains(&link_problems(&internet, OFFICE), UNACCEPTED);
    internet.reload(SERVER, &internet.star_config(SERVER).replace(&old, &new));
    wait_until_finished(&internet, OFFICE);
    flows.map(Paced::stop).iter().for_each(Arrivals::assert_no_loss);

    internet.start(OFFICE, &internet.star_config(OFFICE));
    internet.wait_for_link(OFFICE, SERVER);
    internet.reload(SERVER, &internet.star_config(SERVER));
    internet.start(OFFICE, &internet.star_config(OFFICE));
    internet.wait_for_problem(SERVER, &format!("unknown fingerprint {new}"));
    assert!(!internet.can_connect(OFFICE, SERVER));
}

/// Both offices have one public address. The hub restarts while they pin different keys.
#[test]
fn a_hub_serves_both_keys_until_its_last_office_has_the_new_one() {
    let shared = Line { nat: super::internet::Nat::Shared, ..Line::NAT };
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, shared], true);
    internet.start_star();
    internet.wait_for_link(1, 2);
    let flow = traffic(&internet, 1, 2);
    let [old, new] = replace(&internet, SERVER);
    internet.reload(1, &internet.star_config(1).replace(&old, &new));
    wait_within("only the second office has the old key", CONVERGENCE_TIMEOUT, || {
        let problems = link_problems(&internet, SERVER);
        problems.matches(UNACCEPTED).count() == 1 && problems.contains("site-3")
    });
    flow.stop().assert_no_loss();

    internet.start(SERVER, &internet.star_config(SERVER));
    internet.start(1, &internet.star_config(1).replace(&old, &new));
    internet.start(2, &internet.star_config(2));
    internet.wait_for_link(1, 2);
    assert_contains(&link_problems(&internet, SERVER), UNACCEPTED);
    internet.reload(2, &internet.star_config(2).replace(&old, &new));
    wait_until_finished(&internet, SERVER);
    internet.check_tcp(1, 2);
}
