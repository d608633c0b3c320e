//! Docker's `IpamDriver` methods. heddle allocates the addresses, so that engines on several hosts
//! can share a network.
//!
//! Docker requests an address before it names the endpoint. Until then a reservation, an endpoint
//! without a device, holds the address.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use base::secret_string::SecretString;
use client::objects::{EndpointKind, EndpointSpec, Keys, Network};
use config::container::RESERVATION_PREFIX;
use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Value, json};

use super::driver::{Driver, NAME_PREFIX};
use super::error::{DriverError, Result};
use super::message::{AddressRequest, CreateNetwork, RequestPool};
use super::options;
use super::reply::{Address, Empty, Pool};
use super::state::{Entry, pool_key};
use crate::network::{check_matches, prefer_offload};

/// The local and the global `AddressSpace` of Docker networks whose addresses heddle allocates. If
/// they were equal, Engine 27 and newer would not check pools against the host's routes.
pub(super) const ADDRESS_SPACES: [&str; 2] = ["heddle", "heddle-global"];
const POOL_ID_SEPARATOR: char = ' ';
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const GATEWAY_ADDRESS_TYPE: &str = "com.docker.network.gateway";

/// Address pools and addresses that the IPAM driver has allocated to Docker, but that no network or
/// endpoint uses yet.
#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The name of the placeholder endpoint that reserves each allocated address, by network name
    /// and address.
    pub(super) reservations: RefCell<BTreeMap<(String, IpAddr), String>>,
    /// The pools whose Docker networks do not exist yet, each with its network's name.
    pub(super) pending_pools: RefCell<BTreeSet<(String, IpNet)>>,
}

impl Pools {
    /// Whether a pool of this heddle network was allocated to Docker, and Docker's `CreateNetwork`
    /// for it has not arrived yet.
    pub(super) fn has_pending_pool(&self, network: &str) -> bool {
        self.pending_pools.borrow().iter().any(|(name, _)| name == network)
    }

    /// The name of the heddle network from which Docker received the subnet `pool`.
    fn network_of_pool(&self, pool: IpNet) -> Result<String> {
        let pending_pools = self.pending_pools.borrow();
        let matching_pools = pending_pools.iter().filter(|(_, subnet)| *subnet == pool);
        match &matching_pools.map(|(name, _)| &**name).collect::<Vec<_>>()[..] {
            [name] => Ok((*name).to_owned()),
            [] => Err(DriverError::PoolNotOffered(pool)),
            names => Err(DriverError::AmbiguousPool(pool, names.join(", "))),
        }
    }
}

impl Driver {
    /// Returns a subnet of the named network, which is created if it does not exist.
    pub(super) async fn request_pool(&self, request: &RequestPool) -> Result<Pool> {
        let settings = options::parse_options(request.options.iter().flatten())?;
        let name = settings.get("name").and_then(Value::as_str).map(str::to_owned);
        let name = name.ok_or(DriverError::NoNetworkName)?;
        let network = match self.api().await.network(&name).await? {
            Some(network) => network,
            None => self.create_pool_network(&name, settings.clone(), request).await?,
        };
        let result = check_matches(&network, &settings).map_err(DriverError::from);
        let result = result.and_then(|()| self.assign_pool(&name, &network, request));
        if result.is_err() && self.state.docker_ids_using(&name).is_empty() {
            self.release_network(&name).await?;
        }
        result
    }

    /// Creates the heddle network for a `RequestPool`; it is deleted on `ReleasePool`. If another
    /// host creates it first, that one is used.
    async fn create_pool_network(
        &self,
        name: &str,
        mut body: Keys,
        request: &RequestPool,
    ) -> Result<Network> {
        options::infer_driver(&mut body, "overlay");
        if !request.pool.is_empty() {
            body.entry("subnets").or_insert_with(|| json!([request.pool]));
        }
        if !request.sub_pool.is_empty() {
            body.entry("ip_range").or_insert_with(|| json!([request.sub_pool]));
        }
        prefer_offload(self.api().await, &mut body).await?;
        self.state.write(&pool_key(name), Some(Entry::owned(name)))?;
        match self.api().await.create_network(&body).await {
            Ok(network) => Ok(network),
            Err(error) => {
                self.state.write(&pool_key(name), None)?;
                self.api().await.network(name).await?.ok_or(DriverError::Api(error))
            }
        }
    }

    fn assign_pool(&self, name: &str, network: &Network, request: &RequestPool) -> Result<Pool> {
        let pool = if request.pool.is_empty() {
            let version = if request.v6 { 6 } else { 4 };
            let subnet =
                network.subnets.iter().find(|subnet| subnet.addr().is_ipv6() == request.v6);
            *subnet.ok_or_else(|| DriverError::NoSubnet { network: name.to_owned(), version })?
        } else {
            parse_one_of(network, "subnets", &network.subnets, &request.pool)?
        };
        if !request.sub_pool.is_empty() {
            parse_one_of(network, "ip_range", &network.ip_range, &request.sub_pool)?;
        }
        // Fail if Docker asks again without naming a subnet: it repeats the request for ever while
        // the pool overlaps a route of the host.
        if !self.pools.pending_pools.borrow_mut().insert((name.to_owned(), pool))
            && request.pool.is_empty()
        {
            return Err(DriverError::RouteOverlap { network: name.to_owned(), pool });
        }
        Ok(Pool { id: format!("{name}{POOL_ID_SEPARATOR}{pool}"), pool, data: Empty {} })
    }

    /// Releases a pool, and its network if that was created for this engine and has no other users.
    pub(super) async fn release_pool(&self, request: &AddressRequest) -> Result<()> {
        let (network, pool) = parse_pool_id(&request.pool)?;
        let was_pending = self.pools.pending_pools.borrow_mut().remove(&(network.to_owned(), pool));
        // Docker releases the pool before it deletes the network, or after failing to create it.
        if self.state.docker_ids_using(network).len() <= usize::from(!was_pending) {
            self.release_network(network).await?;
        }
        Ok(())
    }

    pub(super) async fn release_network(&self, network: &str) -> Result<()> {
        if self.state.find(&pool_key(network)).is_some() {
            if let Err(error) = self.api().await.delete_network(network).await {
                tracing::warn!(network, %error, "cannot remove the network; use `heddle network rm`");
            }
            self.state.write(&pool_key(network), None)?;
        }
        Ok(())
    }

    /// Maps a new Docker network to the existing heddle network from which Docker received the
    /// subnet `pool`.
    pub(super) async fn adopt_network(&self, request: &CreateNetwork, pool: IpNet) -> Result<()> {
        if let Some((option, _)) = options::network_options(request).next() {
            return Err(DriverError::NeedsIpamOpt(option.clone()));
        }
        let name = self.pools.network_of_pool(pool)?;
        let network = self.api().await.network(&name).await?.unwrap_or_default();
        let entry = Entry { name: name.clone(), ..options::entry(request, &network)? };
        let next_hops = network.next_hops();
        let is_router = |address: &IpAddr| {
            next_hops.iter().find(|hop| hop.is_ipv4() == address.is_ipv4()) == Some(address)
        };
        for gateway in options::default_gateways(request).filter(|address| !is_router(address)) {
            tracing::warn!(
                network = name,
                "ignoring default gateway {gateway}, which is not the network's router; \
                 for a new network, use --ipam-opt reserved=router=… or router6=…"
            );
        }
        if options::is_internal(request) && !network.internal {
            return Err(DriverError::NotInternal(name));
        }
        if !network.endpoints.iter().any(|endpoint| endpoint.starts_with(NAME_PREFIX)) {
            // Drops the entries left by a previous Docker Engine. An entry that is still in use is
            // restored when its next endpoint is created.
            let docker_ids = self.state.docker_ids_using(&name);
            let mut stale_ids = docker_ids.iter().filter(|id| self.is_from_previous_engine(id));
            stale_ids.try_for_each(|id| self.state.write(id, None))?;
        }
        self.pools.pending_pools.borrow_mut().retain(|(network, _)| *network != name);
        self.add_entry(&request.network, entry)
    }

    pub(super) async fn request_address(&self, request: &AddressRequest) -> Result<Address> {
        let (network, pool) = parse_pool_id(&request.pool)?;
        let reply_with = |address: IpAddr| -> Result<Address> {
            Ok(Address { address: IpNet::new(address, pool.prefix_len())?, data: Empty {} })
        };
        let address_type =
            request.options.as_ref().and_then(|options| options.get(ADDRESS_TYPE_OPTION));
        if address_type.is_some_and(|kind| kind == GATEWAY_ADDRESS_TYPE) {
            let existing = self.api().await.network(network).await?.unwrap_or_default();
            return reply_with(pool_gateway(&existing, pool, &request.address)?);
        }
        let is_new = self.state.docker_ids_using(network).is_empty();
        if is_new && self.pools.pending_pools.borrow().contains(&(network.to_owned(), pool)) {
            // An address request before `CreateNetwork` is for an `--aux-address`, which must be
            // one of the network's reserved addresses.
            let existing = self.api().await.network(network).await?.unwrap_or_default();
            let reserved: Vec<_> = existing.reserved.values().copied().collect();
            return reply_with(parse_one_of(&existing, "reserved", &reserved, &request.address)?);
        }
        let reservation = format!("{RESERVATION_PREFIX}{}", SecretString::random::<8>().0);
        let spec = EndpointSpec {
            name: &reservation,
            network,
            kind: EndpointKind::Memory,
            address: (!request.address.is_empty()).then(|| vec![request.address.clone()]),
            reuse: true,
            ..EndpointSpec::default()
        };
        let endpoint = self.api().await.create_endpoint(&spec).await?;
        // Match by IP version only: Docker requests an address from its first subnet even if only
        // another subnet has free addresses.
        let is_same_family = |address: &IpNet| address.addr().is_ipv4() == pool.addr().is_ipv4();
        let Some(address) = endpoint.address.into_iter().find(is_same_family) else {
            self.api().await.delete_endpoint(&reservation).await?;
            return Err(DriverError::NoAddress { network: network.to_owned(), pool });
        };
        let key = (network.to_owned(), address.addr());
        self.pools.reservations.borrow_mut().insert(key, reservation);
        Ok(Address { address, data: Empty {} })
    }

    pub(super) async fn release_address(&self, request: &AddressRequest) -> Result<()> {
        let (network, _) = parse_pool_id(&request.pool)?;
        let Ok(address) = request.address.parse() else { return Ok(()) };
        self.release_reservation(network, address).await
    }

    pub(super) async fn release_reservation(&self, network: &str, address: IpAddr) -> Result<()> {
        let key = (network.to_owned(), address);
        let reservation = self.pools.reservations.borrow().get(&key).cloned();
        if let Some(reservation) = reservation {
            self.api().await.delete_endpoint(&reservation).await?;
            self.pools.reservations.borrow_mut().remove(&key);
        }
        Ok(())
    }

    /// Removes the address reservations left by a previous plugin process. Docker explicitly
    /// requests the addresses that it still needs.
    pub(super) async fn release_stale_reservations(&self) -> Result<()> {
        let is_stale = |name: &String| {
            name.starts_with(RESERVATION_PREFIX)
                && !self.pools.reservations.borrow().values().any(|current| current == name)
        };
        for port in self.api().await.ports().await?.iter().filter(|port| is_stale(&port.name)) {
            self.api().await.delete_endpoint(&port.name).await?;
        }
        Ok(())
    }
}

/// The gateway address for a pool: `requested`, which must be a next hop of the network, or the
/// first next hop if `requested` is empty.
fn pool_gateway(network: &Network, pool: IpNet, requested: &str) -> Result<IpAddr> {
    let mut gateways = network.next_hops();
    gateways.retain(|hop| pool.contains(hop));
    let Some(&first_hop) = gateways.first() else {
        return Err(DriverError::NoGateway { network: network.name.clone(), pool });
    };
    let key = match (network.parent.is_some(), first_hop) {
        (true, _) => "reserved",
        (false, IpAddr::V4(_)) => "gateway",
        (false, IpAddr::V6(_)) => "gateway6",
    };
    if requested.is_empty() {
        Ok(first_hop)
    } else {
        parse_one_of(network, key, &gateways, requested)
    }
}

/// Parses `requested`, and fails unless it is one of `values`, the network's values of the setting
/// `key`.
fn parse_one_of<T: FromStr + PartialEq + Serialize>(
    network: &Network,
    key: &'static str,
    values: &[T],
    requested: &str,
) -> Result<T> {
    let value = requested.parse().ok().filter(|value| values.contains(value));
    value.ok_or_else(|| DriverError::NotInNetwork {
        network: network.name.clone(),
        key,
        actual: json!(values).to_string(),
        requested: requested.to_owned(),
    })
}

fn parse_pool_id(pool: &str) -> Result<(&str, IpNet)> {
    let name_and_pool = pool
        .split_once(POOL_ID_SEPARATOR)
        .and_then(|(name, pool)| Some((name, pool.parse().ok()?)));
    name_and_pool.ok_or_else(|| DriverError::UnknownPool(pool.to_owned()))
}
