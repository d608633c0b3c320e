//! The methods of `NetworkDriver`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use client::AsyncClient;
use hyper::Method;
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};

use super::book::{Book, Entry};
use super::forgotten::is_free;
use super::ipam::{Pools, SPACE};
use super::message::{CreateNetwork, Interface, OfEndpoint, OfNetwork, Published};
use super::options;
use super::swarm::Scope;
use crate::objects::{self, list};

/// What the engine asks is asked of heddle.
#[derive(Debug)]
pub(super) struct Driver {
    heddle: AsyncClient,
    pub(super) scope: Scope,
    pub(super) book: Book,
    pub(super) pools: Pools,
    /// Whoever has it removes networks that were freed.
    pub(super) removing: Mutex<()>,
    /// Whether the engine is another one than before.
    pub(super) is_new: Cell<bool>,
    /// Whoever has it lets go of what an earlier one was about to use.
    pub(super) forgetting: Mutex<()>,
    /// The networks that this engine has asked for.
    pub(super) asked: RefCell<BTreeSet<String>>,
    pub(super) has_changed: Notify,
    /// Whether there was no heddle for a while.
    pub(super) is_given_up: Cell<bool>,
}

/// How long a heddle that is not there is waited for: it may be about to start.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(20);
/// Begins the name of a device before the engine takes it.
pub(super) const DEVICE: &str = "hd";
/// Begins what heddle calls things of the engine's.
pub(super) const OWN: &str = "docker-";
/// What an engine asks first, with or without a heddle.
const GREETINGS: [&str; 5] = [
    "Plugin.Activate",
    "NetworkDriver.DiscoverNew",
    "NetworkDriver.GetCapabilities",
    "IpamDriver.GetCapabilities",
    "IpamDriver.GetDefaultAddressSpaces",
];
/// Of the 64 digits of an identifier, as many as the engine shows people.
const DIGITS: usize = 12;

/// What heddle calls something of the engine's.
pub(super) fn called(id: &str) -> String {
    format!("{OWN}{}", id.get(..DIGITS).unwrap_or(id))
}

impl Driver {
    pub(super) fn new(heddle: AsyncClient, book: Book, scope: Scope) -> Self {
        let (pools, removing, forgetting, asked, is_given_up) = Default::default();
        // An engine that runs the plugin itself begins it anew when it begins.
        let is_new = Cell::new(scope == Scope::Swarm);
        let has_changed = Notify::new();
        Self {
            heddle,
            scope,
            book,
            pools,
            removing,
            is_new,
            forgetting,
            asked,
            has_changed,
            is_given_up,
        }
    }

    /// Does what a method asks for; `None` if there is no such method.
    pub(super) async fn answer(&self, method: &str, body: Value) -> Result<Option<Value>, String> {
        let done = json!({});
        if !GREETINGS.contains(&method) {
            self.forget_earlier().await?;
        }
        Ok(Some(match method {
            "Plugin.Activate" => {
                self.asked.take();
                self.expect_another();
                json!({ "Implements": ["NetworkDriver", "IpamDriver"] })
            }
            "NetworkDriver.GetCapabilities" => {
                json!({ "Scope": self.scope.told(), "ConnectivityScope": "global" })
            }
            "IpamDriver.GetCapabilities" => done,
            "IpamDriver.GetDefaultAddressSpaces" => {
                json!({ "LocalDefaultAddressSpace": SPACE, "GlobalDefaultAddressSpace": SPACE })
            }
            "IpamDriver.RequestPool" => self.request_pool(&read(body)?).await?,
            "IpamDriver.ReleasePool" => self.release_pool(&read(body)?).await?,
            "IpamDriver.RequestAddress" => self.request_address(&read(body)?).await?,
            "IpamDriver.ReleaseAddress" => self.release_address(&read(body)?).await?,
            "NetworkDriver.AllocateNetwork" => self.allocate_network(read(body)?).await?,
            "NetworkDriver.FreeNetwork" => self.free_network(&read(body)?)?,
            "NetworkDriver.CreateNetwork" if self.scope == Scope::Swarm => {
                self.enter_network(&read(body)?).await?
            }
            "NetworkDriver.CreateNetwork" => self.create_network(&read(body)?).await?,
            "NetworkDriver.DeleteNetwork" => self.delete_network(&read(body)?).await?,
            "NetworkDriver.CreateEndpoint" => self.create_endpoint(&read(body)?).await?,
            "NetworkDriver.EndpointOperInfo" => {
                let request: OfEndpoint = read(body)?;
                json!({ "Value": { "heddle.endpoint": called(&request.endpoint) } })
            }
            "NetworkDriver.DeleteEndpoint" => {
                let request: OfEndpoint = read(body)?;
                self.remove_endpoint(&called(&request.endpoint)).await?;
                done
            }
            "NetworkDriver.Join" => self.join(&read(body)?).await?,
            "NetworkDriver.ProgramExternalConnectivity" => self.publish(&read(body)?).await?,
            "NetworkDriver.RevokeExternalConnectivity" => {
                let request: OfEndpoint = read(body)?;
                self.unpublish(&called(&request.endpoint)).await?;
                done
            }
            "NetworkDriver.Leave"
            | "NetworkDriver.DiscoverNew"
            | "NetworkDriver.DiscoverDelete" => done,
            _ => return Ok(None),
        }))
    }

    async fn create_network(&self, request: &CreateNetwork) -> Result<Value, String> {
        self.asked.borrow_mut().insert(request.network.clone());
        let mut subnets = request.v4.iter().chain(&request.v6).flatten();
        if let Some(subnet) = subnets.find(|subnet| subnet.space == SPACE) {
            self.share_network(request, subnet.pool).await?;
            return Ok(json!({}));
        }
        let body = options::network(request)?;
        let name = body["name"].as_str().unwrap_or_default().to_owned();
        let has_veths = options::has_veths(request)?;
        let entry = Some(Entry { name: name.clone(), is_made: true, has_veths });
        self.forget_rivals(&request.network, &list(&body["subnets"])).await?;
        let is_there = self.find("networks", &name).await?.is_some();
        // The engine may have missed the answer, and asks again.
        if is_there && self.book.find(&request.network) != entry {
            return Err(format!(
                "heddle has a network `{name}` already: --ipam-driver heddle --ipam-opt name={name} shares it"
            ));
        }
        if !is_there {
            // Beforehand, so that it is known whose the network is.
            self.book.write(&request.network, entry)?;
            if let Err(why) = self.ask(Method::POST, "/v1/networks", Some(&body)).await {
                self.book.write(&request.network, None)?;
                return Err(why);
            }
        }
        Ok(json!({}))
    }

    async fn delete_network(&self, request: &OfNetwork) -> Result<Value, String> {
        if let Some(Entry { name, is_made, .. }) = self.book.find(&request.network) {
            if is_made || self.scope == Scope::Swarm {
                // The engine forgets endpoints that it could not delete.
                let found = self.find("networks", &name).await?.unwrap_or_default();
                let left = found["endpoints"].as_array().into_iter().flatten();
                for endpoint in left.filter_map(Value::as_str).filter(|one| one.starts_with(OWN)) {
                    self.remove_endpoint(endpoint).await?;
                }
            }
            if is_made {
                self.remove("networks", &name).await?;
            }
            self.book.write(&request.network, None)?;
        }
        Ok(json!({}))
    }

    async fn create_endpoint(&self, request: &OfEndpoint) -> Result<Value, String> {
        let name = called(&request.endpoint);
        let empty = Interface::default();
        let Interface { address, address_v6, mac_address } =
            request.interface.as_ref().unwrap_or(&empty);
        let nets = [address, address_v6].into_iter().filter_map(|text| text.parse().ok());
        let nets: Vec<IpNet> = nets.collect();
        let entry = match self.book.find(&request.network) {
            None => self.recall(&request.network, &nets)?,
            found => found,
        };
        let unknown = || format!("heddle does not know the network {}", request.network);
        let entry = entry.ok_or_else(unknown)?;
        let others = request.options.as_ref().map(|options| &options.others);
        let aliases = others.map(options::aliases).transpose()?.unwrap_or_default();
        let made = match self.find("endpoints", &name).await? {
            Some(made) => made,
            None => {
                for net in &nets {
                    self.let_go(&entry.name, net.addr()).await?;
                }
                let mut body = json!({
                    "name": name,
                    "network": entry.name,
                    "kind": "handover",
                    "device": device(&request.endpoint),
                    "address": nets,
                    "aliases": aliases,
                });
                if !mac_address.is_empty() {
                    body["mac"] = mac_address.as_str().into();
                }
                if entry.has_veths {
                    body["io"] = "auto".into();
                }
                self.make_endpoint(&entry.name, &nets, &body).await?
            }
        };
        // The engine refuses to hear again what it has said.
        let mut interface = json!({});
        if mac_address.is_empty() {
            interface["MacAddress"] = made["mac"].clone();
        }
        Ok(json!({ "Interface": interface }))
    }

    /// Makes an endpoint, if need be instead of others that have its addresses and no container: the engine has forgotten them.
    async fn make_endpoint(
        &self,
        network: &str,
        nets: &[IpNet],
        body: &Value,
    ) -> Result<Value, String> {
        let why = match self.ask(Method::POST, "/v1/endpoints", Some(body)).await {
            Ok(made) => return Ok(made),
            Err(why) => why,
        };
        let ports = self.ask(Method::GET, "/v1/ports", None).await?;
        let has_one = |port: &&Value| {
            let own: Vec<IpNet> = list(&port["addresses"]);
            let is_in_use = port["state"] == "serving" && !is_free(port);
            let has_one = own.iter().any(|net| nets.contains(net));
            port["network"] == network && has_one && !is_in_use
        };
        let rivals = ports["ports"].as_array().into_iter().flatten().filter(has_one);
        let rivals = rivals.filter_map(|port| port["name"].as_str());
        let rivals: Vec<_> = rivals.filter(|name| name.starts_with(OWN)).collect();
        if rivals.is_empty() {
            return Err(why);
        }
        for rival in rivals {
            self.remove_endpoint(rival).await?;
        }
        self.ask(Method::POST, "/v1/endpoints", Some(body)).await
    }

    pub(super) async fn remove_endpoint(&self, name: &str) -> Result<(), String> {
        self.unpublish(name).await?;
        self.remove("endpoints", name).await
    }

    /// Which device the engine is to take, and where its packets go.
    async fn join(&self, request: &OfEndpoint) -> Result<Value, String> {
        let entry = self.book.find(&request.network).ok_or("heddle does not know this network")?;
        let network = self.found("networks", &entry.name).await?;
        // Where it is found after a new start. That namespace may be yet to come.
        let path = format!("/v1/endpoints/{}", called(&request.endpoint));
        let place = json!({ "netns": request.sandbox });
        let endpoint = self.ask(Method::PATCH, &path, Some(&place)).await?;
        let mut answer = json!({
            "InterfaceName": { "SrcName": device(&request.endpoint), "DstPrefix": "eth" },
            // Otherwise the engine would add a bridge of its own to networks without a way out.
            "DisableGatewayService": true,
        });
        if network["internal"] != true {
            let own: Vec<IpNet> = list(&endpoint["address"]);
            let mut hops = objects::hops(&network);
            hops.retain(|hop| own.iter().any(|net| net.contains(hop)));
            for (key, is_v4) in [("Gateway", true), ("GatewayIPv6", false)] {
                if let Some(hop) = hops.iter().find(|hop| hop.is_ipv4() == is_v4) {
                    answer[key] = json!(hop);
                }
            }
        }
        Ok(answer)
    }

    /// Lets clients outside in, by a service for each port.
    async fn publish(&self, request: &OfEndpoint) -> Result<Value, String> {
        let published = request.options.as_ref().and_then(|options| options.published.as_ref());
        let entry = self.book.find(&request.network).ok_or("heddle does not know this network")?;
        let endpoint = called(&request.endpoint);
        for (number, published) in published.into_iter().flatten().enumerate() {
            let mut done = Err(String::new());
            for port in ports(published)? {
                let body = objects::service(&entry.name, &endpoint, number, &port?);
                done =
                    match self.find("services", body["name"].as_str().unwrap_or_default()).await? {
                        Some(there) => Ok(there),
                        None => self.ask(Method::POST, "/v1/services", Some(&body)).await,
                    };
                if done.is_ok() {
                    break;
                }
            }
            done?;
        }
        Ok(json!({}))
    }

    /// Removes an endpoint's services, whether the engine has asked for that or not.
    async fn unpublish(&self, endpoint: &str) -> Result<(), String> {
        let all = self.ask(Method::GET, "/v1/services", None).await?;
        for name in objects::services_of(endpoint, &all) {
            self.remove("services", &name).await?;
        }
        Ok(())
    }

    /// What is there for sure.
    async fn found(&self, kind: &str, name: &str) -> Result<Value, String> {
        let found = self.find(kind, name).await?;
        found.ok_or_else(|| format!("`{name}` is gone from heddle's {kind}"))
    }

    pub(super) async fn find(&self, kind: &str, name: &str) -> Result<Option<Value>, String> {
        self.request(Method::GET, &format!("/v1/{kind}/{name}"), None).await
    }

    /// Removes something, if it is there.
    pub(super) async fn remove(&self, kind: &str, name: &str) -> Result<(), String> {
        self.request(Method::DELETE, &format!("/v1/{kind}/{name}"), None).await.map(drop)
    }

    pub(super) async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, String> {
        self.request(method, path, body).await?.ok_or_else(|| format!("heddle has no `{path}`"))
    }

    /// Asks heddle for something; `None` if that is not there.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, String> {
        self.wait().await;
        let answer = self.heddle.try_call(method, path, body).await;
        answer.map_err(|failure| failure.to_string())
    }

    /// Waits for a heddle that is about to start: once, so that an engine without one is not held up again and again.
    async fn wait(&self) {
        let begun = Instant::now();
        loop {
            let is_there = self.heddle.is_there().await;
            if is_there || self.is_given_up.get() || begun.elapsed() >= PATIENCE {
                return self.is_given_up.set(!is_there);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// What a device is called until the engine has taken it.
fn device(endpoint: &str) -> String {
    format!("{DEVICE}{}", endpoint.get(..DIGITS).unwrap_or(endpoint))
}

/// The ports of the host that will do, each as a service's.
fn ports(published: &Published) -> Result<impl Iterator<Item = Result<Value, String>>, String> {
    let protocol = match published.proto {
        6 => "tcp",
        17 => "udp",
        other => return Err(format!("heddle does not publish ports of IP protocol {other}")),
    };
    let Published { port, host_port, host_port_end, ref host_ip, .. } = *published;
    Ok((host_port..=host_port_end.max(host_port)).map(move |own| {
        let at = if own == 0 { "auto".into() } else { Value::from(own) };
        objects::port(at, port, protocol, host_ip)
    }))
}

fn read<T: DeserializeOwned>(body: Value) -> Result<T, String> {
    serde_json::from_value(body).map_err(|error| format!("the engine's request: {error}"))
}
