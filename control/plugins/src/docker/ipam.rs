//! The methods of `IpamDriver`: addresses that heddle gives, so that engines on several hosts share a network.
//!
//! The engine asks for an address before it says which endpoint is to have it. Meanwhile another one holds it, which has no
//! device and goes as soon as that endpoint comes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use base::secret_string::SecretString;
use hyper::Method;
use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::book::{Entry, made};
use super::driver::Driver;
use super::forgotten::is_own;
use super::message::{CreateNetwork, OfAddress, RequestPool};
use super::options::{self, PORT};
use crate::objects::{hold_to, hops, list};

/// The engine's networks whose addresses are heddle's have this in their `AddressSpace`.
pub(super) const SPACE: &str = "heddle";
/// Begins the names of endpoints that hold an address.
const HOLDER: &str = "docker-holds-";
/// Between a network and one of its subnets, in what the engine knows a pool by.
const IN: char = ' ';
const ADDRESS_TYPE: &str = "RequestAddressType";
const GATEWAY: &str = "com.docker.network.gateway";

/// What the engine has been given, and is about to use.
#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The endpoints that hold addresses, by network and address.
    pub(super) holders: RefCell<BTreeMap<(String, IpAddr), String>>,
    /// Pools of networks that the engine has not made yet.
    pub(super) offered: RefCell<BTreeSet<String>>,
}

impl Driver {
    /// A subnet of a network that heddle has, or makes now.
    pub(super) async fn request_pool(&self, request: &RequestPool) -> Result<Value, String> {
        let body = options::read_all(request.options.iter().flatten())?;
        let name = body.get("name").and_then(Value::as_str).map(str::to_owned);
        let name = name.ok_or(
            "heddle gives addresses of its own networks alone: say which one by --ipam-opt name=NAME",
        )?;
        let network = match self.find("networks", &name).await? {
            Some(network) => network,
            None => self.make_network(&name, body.clone(), request).await?,
        };
        let offered = hold_to(&network, &body).and_then(|()| self.offer(&name, &network, request));
        if offered.is_err() && self.book.sharers(&name).is_empty() {
            self.give_up(&name).await?;
        }
        offered
    }

    /// Makes a network, which goes when the engine no longer needs it. Another host may be quicker.
    async fn make_network(
        &self,
        name: &str,
        mut body: Map<String, Value>,
        request: &RequestPool,
    ) -> Result<Value, String> {
        body.entry("driver").or_insert_with(|| "overlay".into());
        if !request.pool.is_empty() {
            body.entry("subnets").or_insert_with(|| json!([request.pool]));
        }
        if !request.sub_pool.is_empty() {
            body.entry("ip_range").or_insert_with(|| json!([request.sub_pool]));
        }
        let entry = Entry { name: name.to_owned(), is_made: true, ..Entry::default() };
        self.book.write(&made(name), Some(entry))?;
        match self.ask(Method::POST, "/v1/networks", Some(&Value::Object(body))).await {
            Ok(network) => Ok(network),
            Err(why) => {
                self.book.write(&made(name), None)?;
                self.find("networks", name).await?.ok_or(why)
            }
        }
    }

    fn offer(&self, name: &str, network: &Value, request: &RequestPool) -> Result<Value, String> {
        let version = if request.v6 { "IPv6" } else { "IPv4" };
        let pool = if request.pool.is_empty() {
            let mut own = list::<IpNet>(&network["subnets"]).into_iter();
            own.find(|subnet| subnet.addr().is_ipv6() == request.v6).ok_or_else(|| {
                format!("the network `{name}` has no {version} subnet: --ipam-opt subnets=… gives a new one its own")
            })?
        } else {
            among(network, ("subnets", list(&network["subnets"])), &request.pool)?
        };
        if !request.sub_pool.is_empty() {
            among::<IpNet>(network, ("ip_range", list(&network["ip_range"])), &request.sub_pool)?;
        }
        let id = format!("{name}{IN}{pool}");
        // The engine asks again and again for a subnet that does not overlap with any route of the host.
        if !self.pools.offered.borrow_mut().insert(id.clone()) && request.pool.is_empty() {
            return Err(format!(
                "this host has a route that overlaps with {pool} of `{name}`: say --subnet {pool} if that does no harm"
            ));
        }
        Ok(json!({ "PoolID": id, "Pool": pool, "Data": {} }))
    }

    /// Does without a subnet, and its network if that was made for this engine, unless others still use it.
    pub(super) async fn release_pool(&self, request: &OfAddress) -> Result<Value, String> {
        let (network, _) = parts(&request.pool)?;
        let was_offered = self.pools.offered.borrow_mut().remove(&request.pool);
        // Engines do this before they delete the network, or instead of making it.
        if self.book.sharers(network).len() <= usize::from(!was_offered) {
            self.give_up(network).await?;
        }
        Ok(json!({}))
    }

    pub(super) async fn give_up(&self, network: &str) -> Result<(), String> {
        if self.book.find(&made(network)).is_some() {
            if let Err(why) = self.remove("networks", network).await {
                tracing::warn!(why, "`heddle network rm` removes it");
            }
            self.book.write(&made(network), None)?;
        }
        Ok(())
    }

    /// Has one of the engine's networks be the one with this subnet.
    pub(super) async fn share_network(
        &self,
        request: &CreateNetwork,
        pool: IpNet,
    ) -> Result<(), String> {
        let has_veths = options::has_veths(request)?;
        if let Some((option, _)) = options::given(request).find(|(option, _)| *option != PORT) {
            return Err(format!(
                "say `{option}` by --ipam-opt, since heddle makes the network for its addresses"
            ));
        }
        let name = self.network_with(pool).await?;
        let network = self.find("networks", &name).await?.unwrap_or_default();
        if options::is_internal(request) && network["internal"] != true {
            return Err(format!(
                "the network `{name}` is not internal: --ipam-opt internal makes a new one so"
            ));
        }
        if !network["endpoints"].as_array().into_iter().flatten().any(is_own) {
            // Of those that it knows, the engine says so when they have a container.
            for forgotten in self.book.sharers(&name).iter().filter(|id| self.is_earlier(id)) {
                self.book.write(forgotten, None)?;
            }
        }
        let is_other = |pool: &String| parts(pool).is_ok_and(|(other, _)| other != name);
        self.pools.offered.borrow_mut().retain(is_other);
        let entry = Entry { name: name.clone(), is_made: false, has_veths };
        self.book.write(&request.network, Some(entry))
    }

    pub(super) async fn request_address(&self, request: &OfAddress) -> Result<Value, String> {
        let (network, pool) = parts(&request.pool)?;
        let whole = |address: IpAddr| {
            let net = IpNet::new(address, pool.prefix_len()).map_err(|error| error.to_string())?;
            Ok(json!({ "Address": net, "Data": {} }))
        };
        let kind = request.options.as_ref().and_then(|options| options.get(ADDRESS_TYPE));
        if kind.is_some_and(|kind| kind == GATEWAY) {
            let found = self.find("networks", network).await?.unwrap_or_default();
            return whole(gateway(&found, pool, &request.address)?);
        }
        let is_new = self.book.sharers(network).is_empty();
        if is_new && self.pools.offered.borrow().contains(&request.pool) {
            // Before the engine has made its network, it asks for `--aux-address` alone.
            let found = self.find("networks", network).await?.unwrap_or_default();
            let reserved = found["reserved"].as_object().into_iter().flat_map(Map::values);
            let reserved = list(&reserved.cloned().collect());
            return whole(among(&found, ("reserved", reserved), &request.address)?);
        }
        let holder = format!("{HOLDER}{}", SecretString::random::<8>().0);
        let mut body = json!({
            "name": holder, "network": network, "kind": "memory", "reuse": true,
        });
        if !request.address.is_empty() {
            body["address"] = json!([request.address]);
        }
        let held = self.ask(Method::POST, "/v1/endpoints", Some(&body)).await?;
        // The engine asks for its first subnet, also when only another one has room.
        let is_wanted = |given: &IpNet| given.addr().is_ipv4() == pool.addr().is_ipv4();
        let Some(given) = list(&held["address"]).into_iter().find(is_wanted) else {
            self.remove("endpoints", &holder).await?;
            return Err(format!("`{network}` gives no address of {pool}"));
        };
        self.pools.holders.borrow_mut().insert((network.to_owned(), given.addr()), holder);
        Ok(json!({ "Address": given, "Data": {} }))
    }

    pub(super) async fn release_address(&self, request: &OfAddress) -> Result<Value, String> {
        let (network, _) = parts(&request.pool)?;
        if let Ok(address) = request.address.parse() {
            self.let_go(network, address).await?;
        }
        Ok(json!({}))
    }

    /// Has an address held no longer, for the endpoint that is to have it, or for nobody.
    pub(super) async fn let_go(&self, network: &str, address: IpAddr) -> Result<(), String> {
        let place = (network.to_owned(), address);
        let holder = self.pools.holders.borrow().get(&place).cloned();
        if let Some(holder) = holder {
            self.remove("endpoints", &holder).await?;
            self.pools.holders.borrow_mut().remove(&place);
        }
        Ok(())
    }

    /// Forgets what was held when an earlier plugin ended: whoever still wants it asks for it by address.
    pub(super) async fn let_all_go(&self) -> Result<(), String> {
        let ports = self.ask(Method::GET, "/v1/ports", None).await?;
        let names = ports["ports"].as_array().into_iter().flatten();
        let names = names.filter_map(|port| port["name"].as_str());
        for name in names.filter(|name| name.starts_with(HOLDER)) {
            let is_own = self.pools.holders.borrow().values().any(|holder| holder == name);
            if !is_own {
                self.remove("endpoints", name).await?;
            }
        }
        Ok(())
    }

    /// The network that a subnet is of which heddle gives addresses.
    async fn network_with(&self, pool: IpNet) -> Result<String, String> {
        let offered = self.pools.offered.borrow().clone();
        let names = offered.iter().filter_map(|id| parts(id).ok());
        let names: Vec<_> = names.filter(|(_, own)| *own == pool).map(|(name, _)| name).collect();
        match names[..] {
            [name] => Ok(name.to_owned()),
            [] => Err(format!("heddle has not given the engine {pool}: make the network again")),
            _ => Err(format!(
                "{pool} is of several networks that are being made: {}",
                names.join(", ")
            )),
        }
    }
}

/// Where default routes of a subnet go: the one that people want, if they have said one.
fn gateway(network: &Value, pool: IpNet, wanted: &str) -> Result<IpAddr, String> {
    let mut hops = hops(network);
    hops.retain(|hop| pool.contains(hop));
    let Some(&first) = hops.first() else {
        let name = network["name"].as_str().unwrap_or_default();
        return Err(format!(
            "{pool} of `{name}` has no gateway: --ipam-opt reserved=router=… gives a new network its LAN's"
        ));
    };
    let key = match (network["parent"].is_string(), first) {
        (true, _) => "reserved",
        (false, IpAddr::V4(_)) => "gateway",
        (false, IpAddr::V6(_)) => "gateway6",
    };
    if wanted.is_empty() { Ok(first) } else { among(network, (key, hops), wanted) }
}

/// What people have said to the engine, if it is one of those that the network has at a key.
fn among<T: FromStr + PartialEq + Serialize>(
    network: &Value,
    (key, own): (&str, Vec<T>),
    said: &str,
) -> Result<T, String> {
    said.parse().ok().filter(|said| own.contains(said)).ok_or_else(|| {
        let (name, own) = (network["name"].as_str().unwrap_or_default(), json!(own));
        format!("the network `{name}` has {own} for `{key}`, not {said}: --ipam-opt {key}=… gives a new one its own")
    })
}

fn parts(pool: &str) -> Result<(&str, IpNet), String> {
    let parts = pool.split_once(IN).and_then(|(name, pool)| Some((name, pool.parse().ok()?)));
    parts.ok_or_else(|| format!("heddle does not know the pool `{pool}`"))
}
