//! Finds Docker networks on different hosts that use the same subnet, but are not connected because
//! heddle has them as separate networks.

use std::collections::BTreeMap;

use client::Client;
use ipnet::IpNet;
use serde::Deserialize;

use crate::Check;

#[derive(Deserialize)]
struct List {
    networks: Vec<Network>,
}

#[derive(Deserialize)]
struct Network {
    name: String,
    origin: String,
    subnets: Vec<Subnet>,
}

#[derive(Deserialize)]
struct Subnet {
    prefix: IpNet,
}

/// Warns of each subnet that more than one Docker network in the cluster uses.
pub fn check_docker_networks(client: &Client) -> Result<Vec<Check>, client::Error> {
    let List { networks } = serde_json::from_value(client.fetch("/v1/networks")?)?;
    let mut by_subnet = BTreeMap::<_, Vec<_>>::new();
    for Network { name, origin, subnets } in &networks {
        let subnets = subnets.iter().filter(|_| origin == "cluster" && name.starts_with("docker-"));
        subnets.for_each(|subnet| by_subnet.entry(subnet.prefix).or_default().push(&**name));
    }
    by_subnet.retain(|_, names| names.len() > 1);
    let to_warning = |(subnet, names): (IpNet, Vec<&str>)| {
        Check::new("docker", subnet).warn(
            format!("{} are separate networks, so no traffic passes between them", names.join(" and ")),
            format!(
                "for one network, create it again on each host, with equal names and options and with \
                 disjoint ranges: `docker network create -d heddle --subnet {subnet} --ip-range RANGE …`"
            ),
        )
    };
    Ok(by_subnet.into_iter().map(to_warning).collect())
}
