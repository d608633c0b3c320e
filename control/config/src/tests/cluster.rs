//! Tests of the `[cluster]` table.

use super::rejected::assert_rejected;
use super::*;

#[test]
fn parses_every_cluster_key() {
    let Cluster { listen, join, .. } = parse(FULL).unwrap().cluster;
    assert_eq!(listen, Some(([192, 0, 2, 11], 7000).into()));
    let join: Vec<_> = join.iter().map(ToString::to_string).collect();
    assert_eq!(join, ["192.0.2.10:7946", "manager.example:7000"]);
    for text in ["", "[cluster]", "[cluster]\njoin = []"] {
        assert_eq!(parse(text).unwrap().cluster, Cluster::default(), "{text}");
    }
    let text = "[cluster]\nlisten = \"2001:db8::11\"\njoin = \"manager\"";
    let Cluster { listen, join, .. } = parse(text).unwrap().cluster;
    assert_eq!(listen.unwrap().to_string(), "[2001:db8::11]:7946");
    assert_eq!(join, ["manager".parse().unwrap()]);
    let custom = parse("[cluster]\nport = 7950\njoin = [\"a\", \"b:7000\"]").unwrap().cluster;
    assert_eq!(custom.address([192, 0, 2, 11].into()).to_string(), "192.0.2.11:7950");
    assert_eq!(custom.join, ["a:7950", "a:7946", "b:7000"].map(|seed| seed.parse().unwrap()));
}

#[test]
fn invalid_cluster_values_are_rejected() {
    for (line, column, key, kind) in [
        ("listen = 7946", 10, "listen", Kind::WrongType),
        ("listen = \"host-a\"", 10, "listen", Kind::BadValue),
        ("listen = \"0.0.0.0\"", 10, "listen", Kind::BadValue),
        ("listen = \"fe80::1\"", 10, "listen", Kind::BadValue),
        ("listen = \"192.0.2.11:0\"", 10, "listen", Kind::BadValue),
        ("join = 1", 8, "join", Kind::WrongType),
        ("join = [\"host-a\", \"host b\"]", 19, "join[1]", Kind::BadValue),
        ("join = [\"192.0.2.256\"]", 9, "join[0]", Kind::BadValue),
        ("joins = []", 1, "joins", Kind::UnknownKey),
    ] {
        assert_rejected(&format!("[cluster]\n{line}"), 2, column, &format!("cluster.{key}"), kind);
    }
}
