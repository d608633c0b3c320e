//! The size of the hosts of a [`Testbed`](crate::Testbed), which the environment variable
//! `HEDDLE_LAYOUT` selects.

use perf::lab::host::{Container, Lab};
use perf::lab::server::{self, CONNTRACK_ENTRIES, CONTAINERS, QUEUES, ROUTES, WORKERS_TOML};
use serde_json::json;

use crate::{Client, Namespace};

/// The network of a server's further containers, and the prefix of their names.
const IDLE_NETWORK: &str = "idle";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    /// The default: one queue, and the workers that this machine gets.
    Small,
    /// `workers`: 8 workers, and cards with 32 queues.
    Workers,
    /// `server`: the same, and on the first host 250 further containers and other programs' large
    /// tables.
    Server,
}

impl Layout {
    pub(crate) fn selected() -> Self {
        match std::env::var("HEDDLE_LAYOUT").as_deref() {
            Err(_) => Self::Small,
            Ok("workers") => Self::Workers,
            Ok("server") => Self::Server,
            Ok(other) => panic!("HEDDLE_LAYOUT is `{other}`, not `workers` or `server`"),
        }
    }

    pub(crate) fn card_queues(self) -> u32 {
        if self == Self::Small { 1 } else { QUEUES }
    }

    /// The `workers` line for `[host]`, unless the test's `settings` have one.
    pub(crate) fn workers_line(self, settings: &str) -> &'static str {
        if self == Self::Small || settings.contains("workers") { "" } else { WORKERS_TOML }
    }

    /// Fills a host whose heddle has started for the first time.
    pub(crate) fn populate(self, lab: &Lab, host: &Container, client: &Client) {
        if self != Self::Server {
            return;
        }
        client.run(&format!(
            "network create {IDLE_NETWORK} --driver bridge --subnet 10.250.0.0/24 --internal"
        ));
        for number in 0..CONTAINERS {
            let name = format!("{IDLE_NETWORK}-{number}");
            let container = lab.container(&name).unwrap();
            // Tests count the workers' packets, so these containers must send none.
            container.set_sysctl("ipv6/conf/default/disable_ipv6", "1");
            let netns = container.netns_name();
            let endpoint =
                json!({ "name": name, "network": IDLE_NETWORK, "kind": "veth", "netns": netns });
            client.create("endpoints", &endpoint).unwrap();
        }
        server::add_foreign_routes(host, ROUTES).unwrap();
        server::add_foreign_connections(host, CONNTRACK_ENTRIES).unwrap();
    }
}
