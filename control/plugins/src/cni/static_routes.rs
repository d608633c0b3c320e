//! Podman's `--route`. A route that cannot be installed causes a warning, and the container starts.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;

use super::ipam::Route;
use super::sandbox::Sandbox;

#[derive(Debug, Deserialize)]
pub(super) struct StaticRoute {
    destination: IpNet,
    gateway: Option<IpAddr>,
    metric: Option<u32>,
}

/// Adds routes to a container. If several have the same destination, the route with the lowest metric wins.
pub(super) fn install(sandbox: &Sandbox, routes: &[StaticRoute]) {
    let mut routes: Vec<_> = routes.iter().collect();
    routes.sort_by_key(|route| Reverse(route.metric));
    for route in routes.into_iter().filter_map(StaticRoute::to_route) {
        if let Err(error) = sandbox.add_routes(&[route]) {
            tracing::warn!(%error, "ignoring the route to {}", route.dst);
        }
    }
}

impl StaticRoute {
    /// Converts Podman's route for installation. Logs a warning if the route must be skipped (`None`) or loses its metric.
    fn to_route(&self) -> Option<Route> {
        let Self { destination, gateway, metric } = *self;
        if gateway.is_none() {
            tracing::warn!("ignoring the route to {destination}: it has no gateway");
            return None;
        }
        // Without its metric, a backup route would override the network's default route.
        if metric.is_some() && destination.prefix_len() == 0 {
            tracing::warn!("ignoring the route to {destination}: metrics are not supported");
            return None;
        }
        if metric.is_some() {
            tracing::warn!("adding the route to {destination} without its metric");
        }
        Some(Route { dst: destination, gw: gateway })
    }
}
