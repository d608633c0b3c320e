//! The top-level keys of the configuration file.

use super::host::{CLUSTER, HOST, OUTSIDE};
use super::network::NETWORK;
use super::port::{PORT, REMOTE};
use super::service::SERVICE;
use super::shape::{Key, Schema, Shape};
use super::underlay::{ENCRYPTION, PEER, SA, UNDERLAY};

pub(crate) const ROOT: Schema = Schema {
    title: "the top level",
    keys: &[
        Key::new("host", Shape::Table(&HOST), "Settings of the heddle process."),
        Key::new(
            "underlay",
            Shape::Table(&UNDERLAY),
            "The device and address through which other hosts reach this one. Required for overlay \
             networks.",
        ),
        Key::new(
            "outside",
            Shape::Table(&OUTSIDE),
            "Egress NAT: how endpoints of non-internal networks reach external hosts.",
        ),
        Key::new(
            "peer",
            Shape::Tables(&PEER),
            "Statically configured hosts, for use without a cluster.",
        ),
        Key::new("network", Shape::Tables(&NETWORK), "Bridge, VLAN and overlay networks."),
        Key::new("port", Shape::Tables(&PORT), "Endpoints on this host."),
        Key::new(
            "remote",
            Shape::Tables(&REMOTE),
            "Statically configured overlay endpoints on other hosts, for use without a cluster.",
        ),
        Key::new(
            "service",
            Shape::Tables(&SERVICE),
            "Load-balanced services, reached at a virtual IP address or by name.",
        ),
        Key::new(
            "sa",
            Shape::Tables(&SA),
            "Static IPsec security associations (SAs), for peers that do not negotiate keys.",
        ),
        Key::new(
            "encryption",
            Shape::Table(&ENCRYPTION),
            "Key exchange and rekeying for encrypted networks.",
        ),
        Key::new(
            "cluster",
            Shape::Table(&CLUSTER),
            "Cluster listen address and manager addresses.",
        ),
    ],
    reserved: &["dns"],
    short: None,
};
