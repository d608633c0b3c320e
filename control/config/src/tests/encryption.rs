//! Tests of the `[encryption]` table and peer fingerprints.

use std::time::Duration;

use dataplane::aead::Cipher;

use super::rejected::assert_rejected;
use super::*;

#[test]
fn parses_every_encryption_key() {
    let time = Duration::from_secs(5400);
    let (cipher, udp_encap) = (Cipher::Aes256Gcm, Some(true));
    let policy = KeyPolicy { cipher, udp_encap, time, packets: 1_000_000, bytes: 1 << 40 };
    let expected = Encryption { port: 7000, policy };
    assert_eq!(parse(FULL).unwrap().encryption, expected);
}

#[test]
fn absent_encryption_keys_get_their_defaults() {
    let default = Encryption { port: 7947, policy: KeyPolicy::default() };
    let auto = "[encryption]\nrotate = { packets = \"auto\", bytes = \"auto\" }";
    for text in ["", "[encryption]", "[encryption]\nrotate = {}", auto] {
        assert_eq!(parse(text).unwrap().encryption, default, "{text}");
    }
}

#[test]
fn invalid_encryption_values_are_rejected() {
    for (line, column, key, kind) in [
        ("port = 0", 8, "port", Kind::BadValue),
        ("port = \"7947\"", 8, "port", Kind::WrongType),
        ("cipher = \"aes-128-cbc\"", 10, "cipher", Kind::BadValue),
        ("rotate = \"12h\"", 10, "rotate", Kind::WrongType),
        ("rotate = { time = \"999ms\" }", 19, "rotate.time", Kind::BadValue),
        ("rotate = { time = \"31d\" }", 19, "rotate.time", Kind::BadValue),
        ("rotate = { packets = 0 }", 22, "rotate.packets", Kind::BadValue),
        ("rotate = { packets = 1099511627777 }", 22, "rotate.packets", Kind::BadValue),
        ("rotate = { bytes = \"257TiB\" }", 20, "rotate.bytes", Kind::BadValue),
        ("rotate = { bytes = 1 }", 20, "rotate.bytes", Kind::WrongType),
        ("rotate = { hours = 1 }", 12, "rotate.hours", Kind::UnknownKey),
        ("udp_encap = true", 13, "udp_encap", Kind::WrongType),
    ] {
        let (text, key) = (format!("[encryption]\n{line}"), format!("encryption.{key}"));
        assert_rejected(&text, 2, column, &key, kind);
    }
}

#[test]
fn raw_esp_requires_an_af_xdp_underlay() {
    let text = |io| {
        format!("[underlay]\ndevice = \"eth0\"\nio = \"{io}\"\n[encryption]\nudp_encap = \"never\"")
    };
    assert_eq!(parse(&text("af_xdp")).unwrap().encryption.policy.udp_encap, Some(false));
    assert_rejected(&text("udp"), 5, 13, "encryption.udp_encap", Kind::Conflict);
}

/// Fingerprints must be unique, because only the fingerprint identifies a connecting peer.
#[test]
fn duplicate_peer_fingerprint_is_rejected() {
    let fingerprint = format!("fingerprint = \"sha256:{}\"\n", "ab".repeat(32));
    let peer = |name, address| {
        format!("[[peer]]\nname = \"{name}\"\naddress = \"{address}\"\n{fingerprint}")
    };
    let text =
        ["[underlay]\ndevice = \"eth0\"\n", &peer("b", "192.0.2.1"), &peer("c", "192.0.2.2")];
    let problem = assert_rejected(&text.concat(), 10, 15, "peer[1].fingerprint", Kind::Conflict);
    assert_eq!(problem.expected, "a fingerprint not used by peer `b`");
}
