//! The selectors of an endpoint: the labels of its container, by which services choose their
//! backends.

use serde::Serialize;
use serde_json::Value;

use super::access::CONTAINER;
use super::keys::PORT;
use crate::container::is_label;
use crate::document::values::{BOOLEAN, is_name, parse_string};
use crate::document::{Fields, Format, Node, Table, keys, list, table};
use crate::schema::shape::Shape;
use crate::schema::{KeySpec, Schema};

/// An endpoint's labels, each in the form of [`label_alias`](crate::container::label_alias). They
/// are not DNS names, and may hold secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Selectors(Vec<String>);

/// The keys of an endpoint in the API: those of `[[port]]`, and those that container plugins set.
pub const ENDPOINT: Schema = Schema::new(PORT.title, &ENDPOINT_KEYS);

keys! {
    const API_KEYS: "selectors";
    struct ApiKeys for _selectors: Selectors;

    /// The labels by which [services](services.md#backends-by-alias) select the endpoint,
    /// each as `VALUE.KEY._label` or as a hash. Responses to read-only clients omit this key.
    selectors: String = list(&SELECTOR), default: [];
    /// The endpoint's container, by which [access rules](policy.md#subjects) select it.
    container: Table = table(&CONTAINER);
    /// Whether `host.cluster_dns` applies to the container.
    cluster_dns: bool = BOOLEAN, default: false;
}

impl Selectors {
    /// The key in an endpoint's API body.
    pub const KEY: &str = ApiKeys::selectors.spec.name;

    /// Reads the selectors of an API body that has already passed
    /// [`Port::from_json`](super::Port::from_json).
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

    pub(crate) fn validate(fields: &mut Fields<'_>) {
        fields.list(ApiKeys::selectors);
    }
}

const ENDPOINT_KEYS: [KeySpec; PORT.keys.len() + API_KEYS.keys.len()] = {
    let mut keys = [API_KEYS.keys[0]; _];
    let (port_keys, api_keys) = keys.split_at_mut(PORT.keys.len());
    port_keys.copy_from_slice(PORT.keys);
    api_keys.copy_from_slice(API_KEYS.keys);
    keys
};

const SELECTOR: Format<String> = Format::new(
    Shape::text("a selector", "web.app._label", "^[0-9A-Za-z][0-9A-Za-z_.-]{0,55}\\._label$"),
    |node: &Node| {
        let expected = "a name that ends in `._label`, such as \"web.app._label\" for app=web";
        parse_string(node, expected, "", |text| is_name(text) && is_label(text))
    },
);
