//! Several Docker networks on one parent, which [share a heddle network](crate::segment). One of
//! them owns it.

use client::objects::Network;
use ipnet::IpNet;

use super::driver::{Driver, NAME_PREFIX, object_name};
use super::error::Result;
use super::state::Entry;
use crate::segment;

impl Driver {
    /// Adds the Docker network `id` to the network that Docker already has on its parent. Returns
    /// false if there is none.
    pub(super) async fn join_parent(
        &self,
        id: &str,
        entry: &Entry,
        requested: &Network,
    ) -> Result<bool> {
        // A network with a name of its own cannot be a part of another.
        if entry.lan.is_none() || requested.name != object_name(id) {
            return Ok(false);
        }
        let api = self.api().await;
        let is_of_other =
            |network: &Network| self.state.owner(&network.name).is_some_and(|owner| owner != id);
        let Some(network) = segment::find(api, &requested.keys).await?.filter(is_of_other) else {
            return Ok(false);
        };
        segment::check_shareable(&network, &requested.keys)?;
        self.add_entry(id, Entry { name: network.name.clone(), is_owned: false, ..entry.clone() })?;
        if let Err(error) = segment::add_subnets(api, network, &requested.keys).await {
            self.state.write(id, None)?;
            return Err(error.into());
        }
        Ok(true)
    }

    /// Removes the Docker network `id` from a heddle network that others still use. Returns false
    /// if it shares none.
    pub(super) async fn leave_parent(&self, id: &str) -> Result<bool> {
        let Some(entry) = self.state.find(id).filter(|entry| entry.is_owned || entry.lan.is_some())
        else {
            return Ok(false);
        };
        let mut others = self.state.entries_with_prefix("");
        others.retain(|(other_id, other)| {
            other_id != id && other.name == entry.name && (other.is_owned || other.lan.is_some())
        });
        if others.is_empty()
            || entry.lan.is_none() && others.iter().all(|(_, other)| other.lan.is_none())
        {
            return Ok(false);
        }
        let api = self.api().await;
        let Some(network) = api.network(&entry.name).await? else { return Ok(false) };
        let mut subnets = entry.lan.map_or_else(|| network.subnets.clone(), |lan| lan.subnets);
        subnets.retain(|subnet| {
            !others
                .iter()
                .filter_map(|(_, other)| other.lan.as_ref())
                .any(|lan| lan.subnets.contains(subnet))
        });
        for port in api.ports().await? {
            let is_in_subnets =
                port.addresses.iter().map(IpNet::trunc).any(|subnet| subnets.contains(&subnet));
            if port.network == network.name && port.name.starts_with(NAME_PREFIX) && is_in_subnets {
                self.remove_endpoint(&port.name).await?;
            }
        }
        segment::remove_subnets(api, &network, &subnets).await?;
        if let Some((next_id, next)) = others.pop().filter(|_| entry.is_owned) {
            self.state.write(&next_id, Some(Entry { is_owned: true, ..next }))?;
        }
        self.creation_times.borrow_mut().remove(id);
        self.state.write(id, None)?;
        Ok(true)
    }
}
