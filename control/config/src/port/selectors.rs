//! The selectors of an endpoint: the labels of its container, by which services choose their
//! backends.

use std::net::Ipv6Addr;

use serde::Serialize;
use serde_json::Value;

use super::PortConfig;
use super::container::{CONTAINER, Container};
use super::keys::PORT;
use crate::container::is_label;
use crate::document::values::{BOOLEAN, is_name, parse, parse_string};
use crate::document::{Fields, Format, Node, Table, keys, list, table};
use crate::schema::shape::Shape;
use crate::schema::{KeySpec, Schema};
use crate::text;

/// An endpoint's labels, each in the form of [`label_alias`](crate::container::label_alias). They
/// are not DNS names, and may hold secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Selectors(Vec<String>);

/// The keys of an endpoint in the API: those of `[[port]]`, and those that container plugins set.
pub const ENDPOINT: Schema = Schema::new(PORT.title, &ENDPOINT_KEYS);

keys! {
    const API_KEYS: "selectors";
    struct ApiKeys for port: PortConfig;

    /// The labels by which [services](services.md#backends-by-alias) select the endpoint,
    /// each as `VALUE.KEY._label` or as a hash. Responses to read-only clients omit this key.
    selectors: String = list(&SELECTOR), default: [],
        json: text::non_empty_list(port.selectors.as_slice());
    /// The endpoint's container, by which [access rules](policy.md#subjects) select it.
    container: Table = table(&CONTAINER), json: port.container.as_deref().map(Container::to_json);
    /// Whether `host.cluster_dns` applies to the container.
    cluster_dns: bool = BOOLEAN, default: false,
        json: Self::cluster_dns.unless_default(port.cluster_dns);
    /// An IPv6 address that the container's engine has assigned from a prefix of its own, outside
    /// the network's subnets. The endpoint may use it towards the endpoints of its host.
    engine_address: Ipv6Addr = ENGINE_ADDRESS, json: text::opt_string(port.engine_address);
}

impl Selectors {
    /// The key in an endpoint's API body.
    pub const KEY: &str = ApiKeys::selectors.spec.name;

    /// Reads only the selectors of an API body, without validating them.
    pub fn from_json(body: &Value) -> Self {
        let items = match &body[Self::KEY] {
            Value::Array(items) => items,
            single => std::slice::from_ref(single),
        };
        Self(items.iter().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// The selectors, in the order given.
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Self {
        Self(fields.list(ApiKeys::selectors))
    }
}

const ENDPOINT_KEYS: [KeySpec; PORT.keys.len() + API_KEYS.keys.len()] = {
    let mut keys = [API_KEYS.keys[0]; _];
    let (port_keys, api_keys) = keys.split_at_mut(PORT.keys.len());
    port_keys.copy_from_slice(PORT.keys);
    api_keys.copy_from_slice(API_KEYS.keys);
    keys
};

const ENGINE_ADDRESS: Format<Ipv6Addr> =
    Format::new(Shape::text("an IPv6 address", "fd00:9::65", "^[0-9A-Fa-f.:]+$"), |node| {
        parse(node, "an IPv6 address such as \"fd00:9::65\"")
    });

const SELECTOR: Format<String> = Format::new(
    Shape::text("a selector", "web.app._label", "^[0-9A-Za-z][0-9A-Za-z_.-]{0,55}\\._label$"),
    |node: &Node| {
        let expected = "a name that ends in `._label`, such as \"web.app._label\" for app=web";
        parse_string(node, expected, "", |text| is_name(text) && is_label(text))
    },
);
