//! Replies to Docker (moby, `libnetwork/drivers/remote/api` and `libnetwork/ipams/remote/api`).

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;
use serde_json::Value;

#[derive(Debug, Serialize)]
pub(super) struct Empty {}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Pool {
    #[serde(rename = "PoolID")]
    pub(super) id: String,
    pub(super) pool: IpNet,
    pub(super) data: Empty,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Address {
    pub(super) address: IpNet,
    pub(super) data: Empty,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AllocatedNetwork {
    /// The options that swarm passes to each node.
    pub(super) options: BTreeMap<String, Value>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreatedEndpoint {
    pub(super) interface: CreatedInterface,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreatedInterface {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mac_address: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JoinReply {
    pub(super) interface_name: InterfaceName,
    pub(super) disable_gateway_service: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gateway: Option<IpAddr>,
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    pub(super) gateway_v6: Option<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) static_routes: Vec<StaticRoute>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct StaticRoute {
    destination: IpNet,
    route_type: u8,
}

impl StaticRoute {
    /// A route without a next hop (`CONNECTED` in `libnetwork/types`).
    pub(super) fn on_link(destination: IpNet) -> Self {
        Self { destination, route_type: 1 }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct InterfaceName {
    pub(super) src_name: String,
    pub(super) dst_prefix: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) dst_name: Option<String>,
}
