//! `heddle explain` of a running heddle, with what it has learned.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use serde_json::Value;
use tests::{Family, Plan, World};

#[test]
fn what_is_explained_is_what_happens_and_changes_nothing() {
    let plan = Plan::new()
        .network("web", "anti_spoof = false")
        .port("a", "")
        .port("b", "")
        .network("alone", "isolated = true")
        .port("c", "")
        .port("d", "");
    let world = World::start(plan);
    let [b, d] = ["b", "d"].map(|port| world.plan().address(port, Family::V4));
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    assert!(!world.answers("d", "c", Family::V4));
    let before = (world.show("drops"), world.show("fdb")["fdb"].as_array().unwrap().len());

    let text = world.call(&["explain", "tcp", "a", &format!("{b}:80")]).unwrap();
    assert!(text.contains("  learn    source known") || text.contains("refreshed"), "{text}");
    assert!(text.ends_with("result: forwarded to b\n"), "{text}");
    let text = world.call(&["explain", "icmp", "c", &d.to_string()]).unwrap();
    assert!(text.contains("result: not delivered\n  to pass: Turn off `isolated` "), "{text}");
    let json = world.call(&["explain", "--json", "tcp", "c", "d:80"]).unwrap();
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["passes"], &json["drops"][0]["reason"]), (&false.into(), &"isolated".into()));
    let refused = world.call(&["explain", "tcp", "a", "nobody:80"]).unwrap_err();
    assert!(refused.contains("no endpoint or service `nobody`"), "{refused}");

    let after = (world.show("drops"), world.show("fdb")["fdb"].as_array().unwrap().len());
    let isolated = |drops: &Value| {
        let mut all = drops["drops"].as_array().unwrap().iter();
        all.find(|drop| drop["reason"] == "isolated").unwrap()["count"].clone()
    };
    assert_eq!((isolated(&before.0), before.1), (isolated(&after.0), after.1));
}

#[test]
fn a_connection_that_is_there_is_known() {
    let service = "[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"10.200.1.200\"\n\
                   ports = [{ target = 80 }]\nbackends = [{ endpoint = \"b\" }]\n";
    // Behind all other tables.
    let world = World::start(
        Plan::new().network("web", "").port("a", "").port("b", &format!("\n{service}")),
    );
    let listener = world.netns("b").run(|| TcpListener::bind("0.0.0.0:80")).unwrap().unwrap();
    let serving = thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        let mut bytes = [0; 4];
        while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
    });
    let connect = || TcpStream::connect("10.200.1.200:80");
    let mut client = world.netns("a").run(connect).unwrap().unwrap();
    let own = client.local_addr().unwrap();
    let explain = |source: SocketAddr| {
        let text = world.call(&["explain", "tcp", &source.to_string(), "front:80"]).unwrap();
        assert!(text.contains("  service  10.200.1.200:80 to backend 10.200.1.3:80"), "{text}");
        world.show("connections")["connections"].as_array().unwrap().len()
    };
    assert_eq!((explain(own), explain(SocketAddr::new(own.ip(), 67))), (1, 1));
    // It is as it was.
    let mut answer = [0; 4];
    client.write_all(b"odd!").unwrap();
    client.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"odd!");
    drop(client);
    serving.join().unwrap();
}

#[test]
fn the_rule_that_decides_is_named() {
    let acl = "acl = [\"deny tcp to b port 25\", \"allow any\"]";
    let plan = Plan::new().network("web", "").port("a", acl).port("b", "").port("c", "acl = []");
    let world = World::start(plan);
    let cases = [
        ("a", "b:25", "  rules    rule 1 of the endpoint denies it", false),
        ("a", "b:80", "  rules    rule 2 of the endpoint allows it", true),
        ("b", "c:80", "  rules    no rule allows it", false),
    ];
    for (from, to, rule, passes) in cases {
        let text = world.call(&["explain", "tcp", from, to]).unwrap();
        assert!(text.contains(rule), "{text}");
        assert_eq!(text.contains("result: not delivered"), !passes, "{text}");
        assert_eq!(text.contains("`heddle show rules`"), !passes, "{text}");
    }
}
