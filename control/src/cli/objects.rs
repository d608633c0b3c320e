//! `create`, `update`, `rm`, `ls` and `inspect` for every kind of object, and the mapping of
//! network and endpoint flags to API requests.

use api::show::Topic;
use client::Client;
use client::service_flags::{given, some_list};
use hyper::Method;
use serde_json::{Map, Value, json};

use super::args::{EndpointKeys, NetworkKeys, Object};
use super::show::{pretty, text};
use super::{Failure, print};

/// The command-line flags of one kind of object.
pub(super) trait Keys {
    /// Where the API has these objects.
    const PATH: &'static str;
    /// What lists them.
    const LIST: Topic;
    /// A key that must be there, and what it is on the command line unless it is given.
    const USUAL: Option<(&'static str, &'static str)>;

    /// The keys that were given, as the API takes them.
    fn json(&self) -> Map<String, Value>;
}

/// Does what a command asks for.
pub(super) fn run<K: Keys + clap::Args>(
    client: &Client,
    command: Object<K>,
) -> Result<(), Failure> {
    let path = |name: &str| format!("/v1/{}/{name}", K::PATH);
    match command {
        Object::Create { name, keys } => {
            let mut body = keys.json();
            body.insert("name".to_owned(), name.into());
            if let Some((key, usual)) = K::USUAL {
                body.entry(key).or_insert_with(|| usual.into());
            }
            let path = format!("/v1/{}", K::PATH);
            print(pretty(&client.call(Method::POST, &path, Some(&Value::Object(body)))?)?)
        }
        Object::Update { name, unset, keys } => {
            let mut body = keys.json();
            body.extend(unset.into_iter().map(|key| (key, Value::Null)));
            let body = Value::Object(body);
            print(pretty(&client.call(Method::PATCH, &path(&name), Some(&body))?)?)
        }
        Object::Rm { names } => names
            .iter()
            .try_for_each(|name| client.call(Method::DELETE, &path(name), None).map(drop))
            .map_err(Failure::from),
        Object::Ls { json } => {
            let body = client.fetch(&format!("/v1/{}", K::LIST.name()))?;
            print(if json { pretty(&body)? } else { text(K::LIST, body)? })
        }
        Object::Inspect { name } => print(pretty(&client.fetch(&path(&name))?)?),
    }
}

impl Keys for NetworkKeys {
    const PATH: &'static str = "networks";
    const LIST: Topic = Topic::Networks;
    const USUAL: Option<(&'static str, &'static str)> = Some(("driver", "bridge"));

    fn json(&self) -> Map<String, Value> {
        let reserved = self.reserved.iter().map(|(name, address)| (name.clone(), json!(address)));
        let reserved: Map<String, Value> = reserved.collect();
        given([
            ("driver", self.driver.as_ref().map(|driver| json!(driver))),
            ("parent", self.parent.as_ref().map(|parent| json!(parent))),
            ("io", self.io.as_ref().map(|io| json!(io))),
            ("vlan", self.vlan.map(|vlan| json!(vlan))),
            ("trunk", some_list(&self.trunk)),
            ("native", self.native.map(|native| json!(native))),
            ("vni", self.vni.map(|vni| json!(vni))),
            ("unknown_neighbor", self.unknown_neighbor.as_ref().map(|word| json!(word))),
            ("encrypted", self.encrypted.map(Value::Bool)),
            ("subnets", some_list(&self.subnet)),
            ("gateway", some_list(&self.gateway)),
            ("gateway6", some_list(&self.gateway6)),
            ("ip_range", some_list(&self.ip_range)),
            ("reserved", (!reserved.is_empty()).then_some(Value::Object(reserved))),
            ("internal", self.internal.map(Value::Bool)),
            ("isolated", self.isolated.map(Value::Bool)),
            ("anti_spoof", self.anti_spoof.map(Value::Bool)),
            ("mtu", self.mtu.map(|mtu| json!(mtu))),
            ("ageing", self.ageing.as_ref().map(|ageing| json!(ageing))),
            ("mac_limit", self.mac_limit.map(|limit| json!(limit))),
            ("acl", some_list(&self.acl)),
        ])
    }
}

impl Keys for EndpointKeys {
    const PATH: &'static str = "endpoints";
    const LIST: Topic = Topic::Ports;
    const USUAL: Option<(&'static str, &'static str)> = Some(("kind", "tap"));

    fn json(&self) -> Map<String, Value> {
        let limits = given([
            ("storm", self.storm.as_ref().map(|storm| json!(storm))),
            ("rate", some_list(&self.rate)),
            ("burst", self.burst.as_ref().map(|burst| json!(burst))),
        ]);
        given([
            ("network", self.network.as_ref().map(|network| json!(network))),
            ("kind", self.kind.as_ref().map(|kind| json!(kind))),
            ("io", self.io.as_ref().map(|io| json!(io))),
            ("netns", self.netns.as_ref().map(|netns| json!(netns))),
            ("device", self.device.as_ref().map(|device| json!(device))),
            ("address", some_list(&self.address)),
            ("mac", self.mac.as_ref().map(|mac| json!(mac))),
            ("aliases", some_list(&self.alias)),
            ("limits", (!limits.is_empty()).then_some(Value::Object(limits))),
            ("acl", some_list(&self.acl)),
            (
                "dscp",
                self.dscp.as_ref().map(|dscp| dscp.parse::<u8>().map_or(json!(dscp), |n| json!(n))),
            ),
        ])
    }
}
