//! Docker Engine killed in the middle of whatever it asks of heddle: with the next one everything is there once, or never.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use dataplane::device::netlink::Netlink;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use serde_json::Value;
use tests::{Engine, Moment, PATIENCE, Sites};

/// What people do, in commands whose words have no spaces. `DRIVER` is heddle.
type Step = [&'static str];

const MAKE: &Step = &[
    // Without a gateway, an engine that was killed while it removed this one falls at its next start (`reservePools`).
    "network create --driver DRIVER --subnet 10.66.0.0/24 --gateway 10.66.0.1 own",
    "network create --driver DRIVER --subnet 10.67.0.0/24 --ipam-driver DRIVER \
     --ipam-opt name=app --ipam-opt driver=bridge app",
];
const REMOVE: &Step = &["network rm own", "network rm app"];
const RUN: &Step = &[
    // What the engine has left of one that it was about to run.
    "rm --force server",
    "run --detach --name server --network app --ip 10.67.0.67 --publish 8080:80 busybox sleep 3600",
];
const END: &Step = &["rm --force server"];

const MOMENTS: [Moment; 3] = [Moment::After, Moment::During, Moment::Before];

/// How many of the moments each call gets. The short form of `tests/run` gives it one.
fn rounds() -> usize {
    if std::env::var_os("HEDDLE_FEW_SEEDS").is_some() { 1 } else { MOMENTS.len() }
}

/// Does a step as far as the engine lives.
fn take(engine: &Engine, step: &Step) {
    for command in step {
        let command = command.replace("DRIVER", &engine.driver());
        let output = engine.command(&command.split(' ').collect::<Vec<_>>()).output().unwrap();
        let why = String::from_utf8_lossy(&output.stderr).into_owned();
        // As it is to be, whoever has done it.
        let is_done =
            ["No such", "not found", "already exists"].iter().any(|done| why.contains(done));
        let is_dead = ["Cannot connect", "EOF"].iter().any(|dead| why.contains(dead));
        if is_dead {
            return;
        }
        assert!(output.status.success() || is_done, "{command}: {why}");
    }
}

/// What the host has for containers: networks, endpoints, published ports and devices.
fn holdings(sites: &Sites) -> BTreeSet<String> {
    let rows = |topic: &str| sites.show(0, topic)[topic].as_array().unwrap().clone();
    let networks = rows("networks").into_iter().filter(|network| network["origin"] == "api");
    let networks = networks.map(|network| format!("network {}", network["subnets"][0]["prefix"]));
    let is_engines = |name: &Value| name.as_str().is_some_and(|name| name.starts_with("docker-"));
    let ports = rows("ports").into_iter().filter(|port| is_engines(&port["name"]));
    let ports = ports.map(|port| format!("{} at {}", port["device"], port["addresses"]));
    let services = rows("services").into_iter().filter(|service| is_engines(&service["service"]));
    let services = services.map(|service| format!("port {}", service["published"]));
    let links = sites.topology().host(0).netns().run(|| Netlink::open()?.links());
    let links = links.unwrap().unwrap().into_iter().filter(|link| link.name.starts_with("hd"));
    let links = links.map(|link| format!("device {}", link.name));
    networks.chain(ports).chain(services).chain(links).collect()
}

/// Kills the engine in the middle of every call that a step leads to, has the next one do the step anew, and takes it back.
/// Answers how many engines that were.
fn survive(sites: &Sites, engine: &mut Engine, step: &Step, back: &Step) -> usize {
    let before = holdings(sites);
    take(engine, step);
    let after = holdings(sites);
    assert_ne!(before, after);
    take(engine, back);
    let mut killed = 0;
    for first in 0..rounds() {
        for calls in 0.. {
            let moment = MOMENTS[(first + calls) % MOMENTS.len()];
            engine.doom(calls, moment);
            take(engine, step);
            let is_spared = engine.calls().spare();
            let heard = engine.calls().answered().pop().map(|call| call.method);
            if !is_spared {
                engine.launch(sites);
                take(engine, step);
                killed += 1;
            }
            let case = format!("{moment:?} what follows {heard:?} of {step:?}");
            expect(sites, &after, &case);
            take(engine, back);
            expect(sites, &before, &format!("{case}, and back"));
            if is_spared {
                break;
            }
        }
    }
    killed
}

fn expect(sites: &Sites, expected: &BTreeSet<String>, case: &str) {
    let is_so = || (holdings(sites) == *expected).then_some(());
    let deadline = Instant::now() + PATIENCE;
    while is_so().is_none() {
        assert!(Instant::now() < deadline, "{case}: {:#?}, not {expected:#?}", holdings(sites));
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn an_engine_may_be_killed_in_the_middle_of_anything() {
    let sites = Sites::start(Plan::new("", Underlay::default()).host(HostKind::Heddle, 1));
    let mut engine = Engine::start_heard(&sites, 0);
    let nothing = holdings(&sites);
    let mut killed = survive(&sites, &mut engine, MAKE, REMOVE);
    take(&engine, MAKE);
    killed += survive(&sites, &mut engine, RUN, END);
    take(&engine, RUN);
    killed += survive(&sites, &mut engine, END, RUN);
    take(&engine, END);
    killed += survive(&sites, &mut engine, REMOVE, MAKE);
    take(&engine, REMOVE);
    assert_eq!(holdings(&sites), nothing);
    println!("figure: {killed} engines were killed in the middle of a call");
}
