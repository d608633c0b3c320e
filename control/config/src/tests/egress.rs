//! Tests of the `[outside]` table (egress NAT).

use super::*;

#[test]
fn parses_the_outside_table() {
    assert_eq!(parse("").unwrap().outside, Outside::default());
    let text = "[outside]\nmasquerade = false\ndevice = \"out\"\nsubnets = [\"10.0.0.0/31\"]\n";
    let outside = parse(text).unwrap().outside;
    assert_eq!((outside.masquerade, &*outside.device), (false, "out"));
    assert_eq!(outside.subnets, ["10.0.0.0/31".parse().unwrap()]);
}

#[test]
fn transfer_subnets_need_two_addresses_and_distinct_ip_versions() {
    for subnets in ["[\"10.0.0.0/32\"]", "[\"10.0.0.0/30\", \"10.0.1.0/30\"]", "[\"fd00::1/128\"]"]
    {
        let text = format!("[outside]\nsubnets = {subnets}\n");
        assert!(parse(&text).is_err(), "{text}");
    }
}
