//! Keeps the packets for other sites' subnets in their routed links.
//!
//! Two mechanisms do that, and each suffices if another program removes the other: the [`routes`],
//! and a [`filter`] on what leaves the host. Both outlast the process and the link's device, and
//! `heddle-isolation.service` restores both at boot.

mod bypass;
mod filter;
mod prefixes;
mod routes;

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use config::{Configuration, Firewall};
use ipnet::IpNet;
use model::objects::Model;
use netdev::netlink::Netlink;

use crate::lasting_table::LastingTable;
use crate::lasting_table::boot_script::store_for_boot;
use crate::part::Context;
use filter::SiteFilter;
pub(super) use routes::{is_routed_into, other_routes};

/// How often the kernel is checked, apart from its events. A replaced route has none.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The commands for `ip -batch` that restore the `unreachable` routes at boot.
const ROUTES_FILE: &str = "unreachable-routes";

#[derive(Debug)]
pub(super) struct Sites {
    state: PathBuf,
    metric: u32,
    /// `encryption.port`.
    key_exchange_port: u16,
    table: LastingTable<SiteFilter>,
    /// The attached subnets that the filter leaves open at boot. A subnet stays until the host gets
    /// a new one: a shutdown removes the addresses, and the host needs them at the next boot.
    attached_at_boot: BTreeSet<IpNet>,
    /// Before the first plan the model is empty, which must not remove an earlier process's work.
    has_plan: bool,
    /// Whether the kernel may have routes or a filter; `None` if the state directory says it has
    /// none, and the kernel has not been asked.
    is_in_use: Option<bool>,
    next_check: Option<Instant>,
    error: Option<String>,
}

impl Sites {
    pub(super) fn new(instance: &str, config: &Configuration) -> Self {
        let state: &Path = &config.host.state;
        Self {
            state: state.to_owned(),
            metric: routes::metric_of(instance),
            key_exchange_port: config.encryption.port,
            table: LastingTable::new(instance, state),
            attached_at_boot: BTreeSet::new(),
            has_plan: false,
            is_in_use: state.join(ROUTES_FILE).exists().then_some(true),
            next_check: None,
            error: None,
        }
    }

    pub(super) const fn set_key_exchange_port(&mut self, port: u16) {
        (self.key_exchange_port, self.next_check) = (port, None);
    }

    /// Takes the model after a plan.
    pub(super) fn follow(&mut self, is_urgent: bool, context: &Context<'_>) {
        self.has_plan = true;
        self.reconcile(is_urgent, context);
    }

    /// Does nothing before the next check is due, unless `is_urgent`.
    pub(super) fn reconcile(&mut self, is_urgent: bool, context: &Context<'_>) {
        let now = Instant::now();
        let is_due =
            is_urgent || self.next_check.is_none_or(|due| now >= due) || self.table.is_lost();
        // A hot restart can still fail, and the old process may not know of the filter.
        if !is_due || !self.has_plan || context.plane.is_taking_over() {
            return;
        }
        self.next_check = Some(now + CHECK_INTERVAL);
        let model = context.model();
        // A host that has never had an underlay has nothing to remove.
        if self.is_in_use.unwrap_or(model.underlay.is_some()) || has_sites(model) {
            self.update(model, context);
        }
    }

    /// Removes the routes, the filter and their files.
    pub(super) fn close(&mut self, context: &Context<'_>) {
        self.update(&Model::default(), context);
    }

    /// Why the routes, and why the filter, cannot be set.
    pub(super) fn errors(&self) -> impl Iterator<Item = (&str, &str)> {
        let errors = [("routes", self.error.as_deref()), ("filter", self.table.error())];
        errors.into_iter().filter_map(|(part, error)| Some((part, error?)))
    }

    fn update(&mut self, model: &Model, context: &Context<'_>) {
        let error = self.apply(model, context).err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.error) {
            tracing::warn!(error, "cannot set the routes of a routed link");
        }
        self.error = error;
        self.is_in_use = Some(has_sites(model) || self.errors().next().is_some());
    }

    fn apply(&mut self, model: &Model, context: &Context<'_>) -> Result<(), Box<dyn Error>> {
        let mut netlink = Netlink::open()?;
        let addresses = prefixes::host_addresses(&mut netlink)?;
        let attached = prefixes::attached(model, &addresses);
        if !attached.is_subset(&self.attached_at_boot) {
            self.attached_at_boot.clone_from(&attached);
        }
        let has_filter = has_sites(model) && context.firewall != Firewall::Off;
        self.table.retry();
        self.table.apply(has_filter.then(|| {
            let attached = [&attached, &self.attached_at_boot];
            SiteFilter::new(model, context.paths, self.key_exchange_port, attached)
        }));
        let unreachable = routes::unreachable_prefixes(model, &addresses);
        let commands = routes::boot_commands(&unreachable, self.metric);
        let file_result = store_for_boot(&self.state, ROUTES_FILE, &commands);
        routes::apply(&mut netlink, (model, context.paths), &addresses, &unreachable, self.metric)?;
        Ok(file_result?)
    }
}

fn has_sites(model: &Model) -> bool {
    prefixes::remote(model).next().is_some()
}
