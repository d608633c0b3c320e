//! Typed API requests. A look-up returns `None` for an object that does not exist, and deleting
//! such an object succeeds.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use hyper::Method;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::objects::{
    ClusterMember, ClusterRole, Endpoint, EndpointDetails, EndpointPatch, EndpointSpec,
    EndpointStatus, Keys, Network, NetworkSummary, Port, Service, ServiceSpec,
};
use crate::{AsyncClient, Error};

impl AsyncClient {
    /// Lists the networks.
    pub async fn networks(&self) -> Result<Vec<NetworkSummary>, Error> {
        #[derive(Deserialize)]
        struct List {
            networks: Vec<NetworkSummary>,
        }
        Ok(self.request::<List>(Method::GET, "/v1/networks", None).await?.networks)
    }

    /// Looks up a network.
    pub async fn network(&self, name: &str) -> Result<Option<Network>, Error> {
        let json = self.get_optional(&format!("/v1/networks/{name}")).await?;
        Ok(json.map(Network::from_keys).transpose()?)
    }

    /// Fails if a new endpoint would get no address in a network. It succeeds for a network that
    /// does not exist.
    pub async fn check_addresses(&self, network: &str) -> Result<(), Error> {
        let path = format!("/v1/networks/{network}/check-addresses");
        none_if_not_found(self.call(Method::POST, &path, None).await).map(drop)
    }

    /// Creates a network from the settings of a `[[network]]` configuration table.
    pub async fn create_network(&self, keys: &Keys) -> Result<Network, Error> {
        let keys = self.request(Method::POST, "/v1/networks", Some(json!(keys))).await?;
        Ok(Network::from_keys(keys)?)
    }

    /// Updates a network's settings with a JSON merge patch (RFC 7396).
    pub async fn update_network(&self, name: &str, patch: &Keys) -> Result<Network, Error> {
        let path = format!("/v1/networks/{name}");
        Ok(Network::from_keys(self.request(Method::PATCH, &path, Some(json!(patch))).await?)?)
    }

    /// Deletes a network.
    pub async fn delete_network(&self, name: &str) -> Result<(), Error> {
        self.delete(&format!("/v1/networks/{name}")).await
    }

    /// Looks up the value of a key-value record that a plugin has stored with a network.
    pub async fn record(
        &self,
        network: &str,
        (table, key): (&str, &str),
    ) -> Result<Option<String>, Error> {
        #[derive(Deserialize)]
        struct List {
            records: Vec<Record>,
        }
        #[derive(Deserialize)]
        struct Record {
            key: String,
            value: String,
        }
        let response =
            self.get_optional::<List>(&format!("/v1/networks/{network}/records/{table}")).await?;
        let mut records = response.into_iter().flat_map(|list| list.records);
        Ok(records.find(|record| record.key == key).map(|record| record.value))
    }

    /// Stores a key-value record in a network's plugin data, with this host as its owner.
    pub async fn put_record(
        &self,
        network: &str,
        (table, key): (&str, &str),
        value: &str,
    ) -> Result<(), Error> {
        let path = format!("/v1/networks/{network}/records/{table}/{key}");
        self.call(Method::PUT, &path, Some(&json!({ "value": value }))).await.map(drop)
    }

    /// Deletes a key-value record that this host has stored with a network.
    pub async fn delete_record(
        &self,
        network: &str,
        (table, key): (&str, &str),
    ) -> Result<(), Error> {
        self.delete(&format!("/v1/networks/{network}/records/{table}/{key}")).await
    }

    /// Lists the run-time state of all endpoints.
    pub async fn ports(&self) -> Result<Vec<Port>, Error> {
        #[derive(Deserialize)]
        struct List {
            ports: Vec<Port>,
        }
        Ok(self.request::<List>(Method::GET, "/v1/ports", None).await?.ports)
    }

    /// Looks up an endpoint.
    pub async fn endpoint(&self, name: &str) -> Result<Option<Endpoint>, Error> {
        self.get_optional(&format!("/v1/endpoints/{name}")).await
    }

    /// Looks up an endpoint with the location of its device.
    pub async fn endpoint_details(&self, name: &str) -> Result<Option<EndpointDetails>, Error> {
        self.get_optional(&format!("/v1/endpoints/{name}")).await
    }

    /// Changes an endpoint.
    pub async fn update_endpoint(&self, name: &str, patch: &EndpointPatch) -> Result<(), Error> {
        self.call(Method::PATCH, &format!("/v1/endpoints/{name}"), Some(&json!(patch)))
            .await
            .map(drop)
    }

    /// Creates an endpoint.
    pub async fn create_endpoint(&self, spec: &EndpointSpec<'_>) -> Result<Endpoint, Error> {
        self.request(Method::POST, "/v1/endpoints", Some(json!(spec))).await
    }

    /// Creates an endpoint that has further keys of `[[port]]`.
    pub async fn create_endpoint_with(
        &self,
        spec: &EndpointSpec<'_>,
        keys: &Keys,
    ) -> Result<EndpointStatus, Error> {
        let mut body = json!(spec);
        for (key, value) in keys {
            body[key] = value.clone();
        }
        self.request(Method::POST, "/v1/endpoints", Some(body)).await
    }

    /// Like [`Self::set_endpoint_netns`], and can set `cluster_dns`.
    pub async fn join_endpoint(
        &self,
        name: &str,
        netns: &str,
        has_cluster_dns: bool,
    ) -> Result<EndpointStatus, Error> {
        let patch = json!({ "netns": netns, "cluster_dns": has_cluster_dns.then_some(true) });
        self.request(Method::PATCH, &format!("/v1/endpoints/{name}"), Some(patch)).await
    }

    /// Replaces the addresses of an endpoint.
    pub async fn set_endpoint_addresses(
        &self,
        name: &str,
        addresses: &[IpNet],
    ) -> Result<Endpoint, Error> {
        let patch = Some(json!({ "address": addresses }));
        self.request(Method::PATCH, &format!("/v1/endpoints/{name}"), patch).await
    }

    /// Deletes an endpoint.
    pub async fn delete_endpoint(&self, name: &str) -> Result<(), Error> {
        self.delete(&format!("/v1/endpoints/{name}")).await
    }

    /// Lists the names of the services.
    pub async fn service_names(&self) -> Result<BTreeSet<String>, Error> {
        self.request(Method::GET, "/v1/service-names", None).await
    }

    /// Looks up a service.
    pub async fn service(&self, name: &str) -> Result<Option<Service>, Error> {
        self.get_optional(&format!("/v1/services/{name}")).await
    }

    /// Creates a service.
    pub async fn create_service(&self, spec: &ServiceSpec) -> Result<(), Error> {
        self.call(Method::POST, "/v1/services", Some(&json!(spec))).await.map(drop)
    }

    /// Updates the settings named in `keys` to their values in `spec`, or resets them if `spec` has
    /// none. A missing service is ignored.
    pub async fn update_service(&self, spec: &ServiceSpec, keys: &[&str]) -> Result<(), Error> {
        let values = json!(spec);
        let path = format!("/v1/services/{}", spec.name);
        let patch: Value = keys.iter().map(|&key| (key, values[key].clone())).collect();
        none_if_not_found(self.call(Method::PATCH, &path, Some(&patch)).await).map(drop)
    }

    /// Deletes a service.
    pub async fn delete_service(&self, name: &str) -> Result<(), Error> {
        self.delete(&format!("/v1/services/{name}")).await
    }

    /// This host's member entry in the cluster; `None` if it is in no cluster.
    pub async fn cluster_member(&self) -> Result<Option<ClusterMember>, Error> {
        #[derive(Deserialize)]
        struct Status {
            host: Option<u64>,
            members: Vec<ClusterMember>,
        }
        let Status { host, members } = self.request(Method::GET, "/v1/cluster", None).await?;
        Ok(members.into_iter().find(|member| Some(member.host) == host))
    }

    /// Creates a cluster with this host as its first manager.
    pub async fn create_cluster(&self) -> Result<(), Error> {
        self.call(Method::POST, "/v1/cluster/init", Some(&json!({}))).await.map(drop)
    }

    /// The cluster's join token for a role.
    pub async fn join_token(&self, role: ClusterRole) -> Result<String, Error> {
        #[derive(Deserialize)]
        struct Reply {
            token: String,
        }
        let body = Some(json!({ "role": role }));
        Ok(self.request::<Reply>(Method::POST, "/v1/cluster/token", body).await?.token)
    }

    /// Joins a cluster through a manager.
    pub async fn join_cluster(&self, token: &str, manager: SocketAddr) -> Result<(), Error> {
        let body = json!({ "token": token, "manager": manager });
        self.call(Method::POST, "/v1/cluster/join", Some(&body)).await.map(drop)
    }

    async fn get_optional<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Error> {
        none_if_not_found(self.request(Method::GET, path, None).await)
    }

    async fn delete(&self, path: &str) -> Result<(), Error> {
        none_if_not_found(self.call(Method::DELETE, path, None).await).map(drop)
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<T, Error> {
        Ok(serde_json::from_value(self.call(method, path, body.as_ref()).await?)?)
    }
}

fn none_if_not_found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}
