//! What an engine had begun when it was killed. The next one knows nothing of it, and begins it again under other names.

use std::net::IpAddr;

use hyper::Method;
use ipnet::IpNet;
use serde_json::Value;

use super::book::Entry;
use super::driver::{DEVICE, Driver, OWN};

impl Driver {
    /// Takes note that the engine is gone, or that a new one is there.
    pub(super) fn expect_another(&self) {
        self.is_new.set(true);
        self.has_changed.notify_one();
    }

    /// Has everything be free again that an earlier engine was about to use, once for each engine.
    pub(super) async fn forget_earlier(&self) -> Result<(), String> {
        // Whatever else the engine asks for waits here, so that none of it is taken for the earlier one's.
        let _forgetting = self.forgetting.lock().await;
        if self.is_new.take() {
            self.let_go_of_earlier().await.inspect_err(|_| self.is_new.set(true))?;
        }
        Ok(())
    }

    async fn let_go_of_earlier(&self) -> Result<(), String> {
        self.pools.holders.borrow_mut().clear();
        self.pools.offered.borrow_mut().clear();
        let ports = self.ask(Method::GET, "/v1/ports", None).await?;
        let ports = ports["ports"].as_array().into_iter().flatten();
        // Another engine beside this one has its own.
        let networks = self.book.names();
        let is_left = |port: &&Value| {
            let network = port["network"].as_str().unwrap_or_default();
            is_own(&port["name"]) && is_free(port) && networks.contains(network)
        };
        for name in ports.filter(is_left).filter_map(|port| port["name"].as_str()) {
            if let Err(why) = self.remove_endpoint(name).await {
                tracing::warn!(name, why, "an endpoint of an earlier engine stays");
            }
        }
        for network in self.book.unclaimed() {
            self.give_up(&network).await?;
        }
        Ok(())
    }

    /// Removes networks of earlier engines that are in the way of `new`, which has these subnets: an engine never has two with the
    /// same, and has forgotten them. One with endpoints stays, since that engine must be another one.
    pub(super) async fn forget_rivals(&self, new: &str, subnets: &[IpNet]) -> Result<(), String> {
        let shown = self.ask(Method::GET, "/v1/networks", None).await?;
        for network in shown["networks"].as_array().into_iter().flatten() {
            let own = network["subnets"].as_array().into_iter().flatten();
            let own = own.filter_map(|subnet| subnet["prefix"].as_str()?.parse::<IpNet>().ok());
            let is_rival =
                |own: IpNet| subnets.iter().any(|net| net.contains(&own) || own.contains(net));
            let name = network["name"].as_str().unwrap_or_default();
            let is_forgotten = network["endpoints"] == 0 && own.into_iter().any(is_rival);
            let owner = self.book.owner(name).filter(|id| id != new && self.is_earlier(id));
            if let Some(id) = owner.filter(|_| is_forgotten)
                && self.remove("networks", name).await.is_ok()
            {
                tracing::info!(name, "a network that the engine has forgotten was in the way");
                self.book.write(&id, None)?;
            }
        }
        Ok(())
    }

    /// Whether it was an earlier engine that has asked for a network: this one may have forgotten it.
    pub(super) fn is_earlier(&self, network: &str) -> bool {
        !self.asked.borrow().contains(network)
    }

    /// Which of heddle's networks one is that the engine has not told of since it was killed: the one that has given it
    /// these addresses.
    pub(super) fn recall(&self, id: &str, addresses: &[IpNet]) -> Result<Option<Entry>, String> {
        let is_meant = |address: &IpAddr| addresses.iter().any(|own| own.addr() == *address);
        let holders = self.pools.holders.borrow();
        let mut givers = holders.keys().filter(|(_, address)| is_meant(address));
        let (Some((name, _)), None) = (givers.next(), givers.next()) else { return Ok(None) };
        let entry = Entry { name: name.clone(), ..Entry::default() };
        self.book.write(id, Some(entry.clone()))?;
        Ok(Some(entry))
    }
}

/// Whether an endpoint, by its name, is of an engine.
pub(super) fn is_own(name: &Value) -> bool {
    name.as_str().is_some_and(|name| name.starts_with(OWN))
}

/// Whether no container has an endpoint: for as long as one does, the engine gives the device another name. What has no device
/// only holds an address.
pub(super) fn is_free(port: &Value) -> bool {
    let is_here = port["device"].as_str().is_some_and(|device| device.starts_with(DEVICE));
    port["kind"] == "memory" || port["state"] == "serving" && is_here
}
