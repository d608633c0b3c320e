//! The container behind an endpoint: the key `container` in the API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::container::is_engine_name;
use crate::document::values::{ADDRESS, BOOLEAN, UNICAST_MAC, parse_string};
use crate::document::{Fields, Format, keys, list};
use crate::schema::shape::Shape;

/// A container as its engine describes it, for one of its endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    /// The names by which rules select it.
    pub names: ContainerNames,
    /// The engine's name for the endpoint's network.
    pub network: Option<String>,
    /// The selectors of the labels that may come from its image. They match only rules that deny.
    pub unconfirmed_labels: Vec<String>,
    /// The name servers that replace the host's.
    pub dns: Vec<IpAddr>,
    /// Whether it is in a further network of any driver, other than `swarm_networks`.
    pub is_multihomed: bool,
    /// The MAC address of its device in each network of another driver.
    pub other_networks: BTreeMap<String, String>,
    /// Those of `other_networks` that a swarm adds by itself.
    pub swarm_networks: Vec<String>,
    /// Whether one of `other_networks` is not internal.
    pub has_other_egress: bool,
}

/// The names of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerNames {
    /// Its own name.
    pub name: String,
    /// Its Compose project or stack.
    pub project: Option<String>,
    /// Its service, without the project's name.
    pub service: Option<String>,
}

keys! {
    pub(super) const CONTAINER: "container";
    struct ContainerKeys for container: Container;

    /// The container's name.
    name: String = ENGINE_NAME, required: "the container's name", json: container.names.name;
    /// Its Compose project or stack.
    project: String = ENGINE_NAME, json: container.names.project;
    /// Its service in that project, or in the swarm.
    service: String = ENGINE_NAME, json: container.names.service;
    /// The engine's name for the endpoint's network.
    network: String = TEXT, json: container.network;
    /// The selectors of the labels that may come from its image.
    unconfirmed_labels: String = list(&ENGINE_NAME), default: [], json: container.unconfirmed_labels;
    /// The name servers that it has in place of the host's.
    dns: IpAddr = list(&ADDRESS), default: [], json: container.dns;
    /// Whether it is in a further network of any driver, other than `swarm_networks`.
    multihomed: bool = BOOLEAN, default: false, json: container.is_multihomed;
    /// Its MAC address in each network of another driver.
    other_networks: dataplane::ids::MacAddr = Format::new(Shape::Map(&UNICAST_MAC.shape), UNICAST_MAC.parse),
        json: container.other_networks;
    /// Those of them that a swarm adds by itself.
    swarm_networks: String = list(&TEXT), default: [], json: container.swarm_networks;
    /// Whether one of them is not internal.
    other_egress: bool = BOOLEAN, default: false,
        json: Self::other_egress.unless_default(container.has_other_egress);
}

impl Container {
    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        let others =
            fields.read_map(ContainerKeys::other_networks, "{ bridge = \"02:42:ac:11:00:02\" }");
        Self {
            names: ContainerNames {
                name: fields.explicit(ContainerKeys::name).unwrap_or_default(),
                project: fields.explicit(ContainerKeys::project),
                service: fields.explicit(ContainerKeys::service),
            },
            network: fields.explicit(ContainerKeys::network),
            is_multihomed: fields.get(ContainerKeys::multihomed),
            unconfirmed_labels: fields.list(ContainerKeys::unconfirmed_labels),
            dns: fields.list(ContainerKeys::dns),
            other_networks: others
                .into_iter()
                .map(|(_, name, mac)| (name.to_owned(), mac.to_string()))
                .collect(),
            swarm_networks: fields.list(ContainerKeys::swarm_networks),
            has_other_egress: fields.get(ContainerKeys::other_egress),
        }
    }

    /// The value of an endpoint's key `container`.
    pub fn to_json(&self) -> Value {
        ContainerKeys::to_json(self)
    }
}

const ENGINE_NAME: Format<String> =
    Format::new(Shape::text("a name", "web", "^[0-9A-Za-z_.-]{1,255}$"), |node| {
        parse_string(node, "letters, digits, `_`, `.` and `-`", "", is_engine_name)
    });

const TEXT: Format<String> = Format::new(Shape::text("a name", "web", "[\\s\\S]"), |node| {
    parse_string(node, "a name", "", |text| !text.is_empty())
});
