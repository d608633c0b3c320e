//! Checks that heddle serves the networks of a swarm, and reports how the host routes the subnets
//! that the swarm chose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use client::{AsyncClient, Client};
use ipnet::IpNet;
use serde::Deserialize;

use crate::docker::get_json;
use crate::{Check, Node};

/// Where the managed plugin records why it could not allocate a network, below the state directory.
const ALLOCATION_ERRORS: &str = "swarm/allocation-errors";
const NAME_PREFIX: &str = "docker-";
const SHORT_ID_LEN: usize = 12;
const RECREATE: &str = "remove the network with `docker network rm`, and create it again";

/// An entry of the engine's list of networks.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Listed {
    id: String,
    name: String,
    scope: String,
    /// Empty until the swarm has allocated the network.
    driver: String,
    internal: bool,
    #[serde(rename = "EnableIPv6")]
    has_ipv6: bool,
    config_from: ConfigFrom,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ConfigFrom {
    network: String,
}

#[derive(Deserialize)]
struct List {
    networks: Vec<Row>,
}

/// An entry of heddle's list of networks.
#[derive(Deserialize)]
struct Row {
    name: String,
    subnets: Vec<Subnet>,
}

#[derive(Deserialize)]
struct Subnet {
    prefix: IpNet,
    host_route: Option<String>,
}

/// The keys of one of heddle's networks.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Keys {
    internal: bool,
    encrypted: bool,
    swarm: Option<String>,
    swarm_subnet: bool,
}

/// Checks the host's routes to a swarm's networks and, on a swarm manager, that heddle serves each
/// of them.
pub fn check_swarm_networks(client: &Client, node: &Node) -> Result<Vec<Check>, client::Error> {
    let List { networks } = serde_json::from_value(client.fetch("/v1/networks")?)?;
    let mut checks = Vec::new();
    let mut served = BTreeMap::new();
    for row in networks {
        let keys: Keys = match client.fetch(&format!("/v1/networks/{}", row.name)) {
            Err(error) if error.is_not_found() => continue,
            body => serde_json::from_value(body?)?,
        };
        checks.extend(check_route(&row, &keys));
        served.insert(row.name, keys);
    }
    let Some(listed) = node.swarm.as_deref().and_then(list_on_manager) else { return Ok(checks) };
    checks.extend(listed.iter().filter_map(|network| check_listed(network, &served, &node.state)));
    let names: BTreeSet<_> = listed.iter().map(Listed::heddle_name).collect();
    let unlisted = served.iter().filter(|(name, _)| !names.contains(*name));
    checks.extend(unlisted.filter_map(|(name, keys)| check_unlisted(name, keys)));
    Ok(checks)
}

/// The swarm's networks; `None` unless the engine is a manager that reaches the leader.
fn list_on_manager(socket: &Path) -> Option<Vec<Listed>> {
    let engine = AsyncClient::at(socket);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let mut networks = runtime.block_on(async {
        get_json::<serde::de::IgnoredAny>(&engine, "/swarm").await.ok()?;
        get_json::<Vec<Listed>>(&engine, "/networks").await.ok()
    })?;
    networks.retain(|network| network.scope == "swarm");
    Some(networks)
}

impl Listed {
    fn option(&self, key: &str) -> Option<&String> {
        self.options.as_ref()?.get(key)
    }

    fn default_name(&self) -> String {
        format!("{NAME_PREFIX}{}", self.id.get(..SHORT_ID_LEN).unwrap_or(&self.id))
    }

    fn heddle_name(&self) -> String {
        self.option("name").cloned().unwrap_or_else(|| self.default_name())
    }
}

fn check_route(row: &Row, keys: &Keys) -> Option<Check> {
    let Subnet { prefix, host_route } = row.subnets.first().filter(|_| keys.swarm_subnet)?;
    let check = Check::new("route", &row.name);
    Some(match host_route.as_deref()? {
        "yes" => check.warn(
            format!("the swarm chose {prefix}, and the host's route to it hides other machines in that range"),
            "set `route_swarm_subnets = false` in [host], unless programs on the host need the containers' \
             addresses or `outside.firewall` is off",
        ),
        _ => check.ok(format!(
            "the swarm chose {prefix}, so the host keeps its own routes there; `route_swarm_subnets = true` \
             in [host] or `--opt host_route` would route it to the containers"
        )),
    })
}

fn check_listed(network: &Listed, served: &BTreeMap<String, Keys>, state: &Path) -> Option<Check> {
    let check = Check::new("network", &network.name);
    if network.driver.is_empty() {
        let path = state.join(ALLOCATION_ERRORS).join(network.default_name());
        return Some(match fs::read_to_string(path) {
            Ok(error) => check.fail(
                format!("heddle could not allocate it, so its tasks do not start: {error}"),
                format!("correct that; then {RECREATE}"),
            ),
            Err(_) if network.has_ipv6 => check.warn(
                "the swarm has not allocated it; Engine 28 cannot if it has an IPv6 `--subnet`",
                format!("{RECREATE} without one, or see `journalctl -u docker` on the swarm's leader"),
            ),
            Err(_) => check.warn(
                "the swarm has not allocated it, so its tasks do not start",
                "run `heddle doctor` on the leader that `docker node ls` shows, and see `journalctl -u docker` there",
            ),
        });
    }
    let name = network.option("name").filter(|_| network.driver != "overlay")?;
    let Some(keys) = served.get(name) else {
        // Another vendor's driver may have an option `name` too.
        network.option("vni")?;
        return Some(check.fail(format!("heddle has no network `{name}` for it"), RECREATE));
    };
    if !network.config_from.network.is_empty() {
        let detail = "Docker starts no container on a multi-host network with `--config-from`";
        Some(check.fail(detail, format!("{RECREATE} with `--subnet` and `--opt` instead")))
    } else if network.internal && !keys.internal {
        let detail =
            format!("heddle's network `{name}` is not internal yet, so containers do not start");
        Some(check.fail(
            detail,
            format!("see `heddle cluster status`, or {RECREATE} with `--opt internal`"),
        ))
    } else {
        let value = network.option("encrypted").filter(|_| !keys.encrypted)?;
        let detail =
            format!("`encrypted={value}` gives cleartext, although Docker's overlay would encrypt");
        Some(
            check.warn(detail, format!("{RECREATE} with `--opt encrypted`, or without the option")),
        )
    }
}

/// Reports a network that was made for a swarm, but is not in this swarm's list. A stored
/// network may lack the key `swarm`. Its name then has the start of a swarm's ID, which
/// unlike that of a local network is not hexadecimal.
fn check_unlisted(name: &str, keys: &Keys) -> Option<Check> {
    let is_swarm_id = |id: &str| {
        id.len() == SHORT_ID_LEN
            && id.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && !id.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    (keys.swarm.is_some() || name.strip_prefix(NAME_PREFIX).is_some_and(is_swarm_id)).then(|| {
        Check::new("network", name).warn(
            "this swarm has no such network, and heddle still holds its subnet",
            format!(
                "wait until its tasks have stopped; if it stays, run `heddle network rm {name}`"
            ),
        )
    })
}
