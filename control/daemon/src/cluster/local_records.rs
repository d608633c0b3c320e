//! Derives the records that this host publishes from the model, in time proportional to the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::cow_map::Map;
use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::records::{
    self, DataRecord, EndpointRecord, FailingBackend, Item, LocalRecords, Records,
};
use config::container::is_label;
use config::service::BackendTarget;
use config::{Fingerprint, Selectors};
use dataplane::ids::MacAddr;
use model::Origin;
use model::objects::{Endpoint, Model, Network, Service};
use model::store::DataKey;

use super::catalog::is_cluster_owned;
use super::services::resolved_spec;
use crate::kind::vni_of;

/// How long the record of a service stays after its handover to the cluster. Other hosts would
/// reset its connections if the record were withdrawn before the definition has reached them.
const HANDOVER_OVERLAP: Duration = Duration::from_secs(10);

/// The MAC address that identifies this host in its placeholder records ([`host_records`]). It is
/// locally administered, with a different prefix from the default MAC addresses of endpoints.
pub(super) fn host_mac(Fingerprint([a, b, c, d, e, ..]): Fingerprint) -> MacAddr {
    MacAddr([0x06, a, b, c, d, e])
}

/// Builds a placeholder endpoint record, without addresses, for the overlays that need one and have
/// no local endpoint, so that this host's kernel can still use them. Unless a network publishes
/// ports, peers exchange packets and keys only with hosts that have an endpoint in it. A network
/// with a movable guest always has one, so that its tunnels exist before, during and after a move.
fn host_records(model: &Model, mac: MacAddr) -> impl Iterator<Item = Item> {
    let networks = model.networks.values().filter(|network| {
        let has_services = || model.services_of(network.id).next().is_some();
        let mut guests = model.guests().map(|guest| &guest.config);
        if guests.any(|guest| guest.is_movable() && guest.network == network.spec.name) {
            return true;
        }
        (network.origin == Origin::File || !network.publishes && has_services())
            && !network.spec.internal
            && model.endpoints_of(&network.spec.name).next().is_none()
    });
    networks.filter_map(move |network| {
        let vni = network.vni?.to_u32();
        let mac = mac.to_string();
        let name = format!("host-{}-{vni}", mac.replace(':', ""));
        let (aliases, addresses) = Default::default();
        Some(Item::Endpoint(EndpointRecord { vni, name, aliases, addresses, mac }))
    })
}

/// The records last published, and the model objects that they were derived from.
#[derive(Debug, Default)]
pub(super) struct PublishedRecords {
    pub(super) snapshot: LocalRecords,
    networks: Map<String, Arc<Network>>,
    endpoints: Map<String, Arc<Endpoint>>,
    selectors: Map<String, Selectors>,
    services: Map<String, Arc<Service>>,
    plugin_data: Map<DataKey, String>,
    host_items: Vec<Item>,
    role_items: Vec<Item>,
    identities: super::identities::PublishedIdentities,
    /// The records of services whose ownership has moved to the cluster, each with the time of the
    /// transfer.
    moved_services: BTreeMap<String, (Item, Instant)>,
}

impl PublishedRecords {
    /// Whether the record of a service that moved to the cluster is still waiting to be withdrawn.
    pub(super) fn has_pending_withdrawals(&self) -> bool {
        !self.moved_services.is_empty()
    }

    /// Updates the records for access rules, after [`Self::update`]. Returns whether they changed.
    pub(super) fn update_identities<'r>(
        &mut self,
        model: &Model,
        peers: impl Iterator<Item = &'r Records>,
    ) -> bool {
        let old_records = self.snapshot.records.clone();
        self.identities.update(&mut self.snapshot.records, model, peers);
        self.snapshot.records.changes(&old_records).next().is_some()
    }

    /// Updates the records of this host's floating addresses and of its drain, after
    /// [`Self::update`]. Returns whether they changed.
    pub(super) fn update_role(&mut self, items: Vec<Item>) -> bool {
        let old_items = std::mem::replace(&mut self.role_items, items.clone());
        let has_changed = old_items != items;
        replace_items(&mut self.snapshot.records, old_items, items);
        has_changed
    }

    /// Updates the records from the model and the plugin data. Returns whether they changed.
    pub(super) fn update(
        &mut self,
        model: &Model,
        data: &Map<DataKey, String>,
        host: MacAddr,
    ) -> bool {
        let old_snapshot = self.snapshot.clone();
        // A network change may change the VNI of any record.
        if model.networks.changes(&self.networks).next().is_some() {
            *self = Self::default();
            self.snapshot.networks =
                model.networks.keys().filter_map(|name| vni_of(model, name)).collect();
        }
        let records = &mut self.snapshot.records;
        let old_host_items =
            std::mem::replace(&mut self.host_items, host_records(model, host).collect());
        if old_host_items != self.host_items {
            replace_items(records, old_host_items, self.host_items.clone());
        }
        let mut affected_services = BTreeSet::new();
        for (name, old, new) in model.endpoints.changes(&self.endpoints) {
            let [old_record, new_record] = [old, new].map(|local| endpoint_item(model, local?));
            replace_items(records, old_record, new_record.filter(|_| !model.is_standby(name)));
            let backend_services =
                old.into_iter().chain(new).flat_map(|endpoint| model.backed_here(endpoint));
            affected_services.extend(backend_services.map(|service| &service.spec.name));
        }
        for (name, ..) in model.selectors().changes(&self.selectors) {
            let endpoint = model.endpoints.get(name).filter(|_| !model.is_standby(name));
            replace_items(records, None, endpoint.and_then(|local| endpoint_item(model, local)));
        }
        self.selectors = model.selectors().clone();
        let is_cluster_service =
            |name: &String| model.services.get(name).is_some_and(|new| is_cluster_owned(&new.spec));
        self.moved_services.retain(|name, (record, since)| {
            let is_in_overlap = is_cluster_service(name) && since.elapsed() < HANDOVER_OVERLAP;
            if !is_in_overlap {
                records.remove(record);
            }
            is_in_overlap
        });
        for (name, old, new) in model.services.changes(&self.services) {
            let [mut old_record, new_record] = [old, new].map(|item| service_record(model, item?));
            if let Some(moved) = old_record.take_if(|_| is_cluster_service(name)) {
                self.moved_services.insert(name.clone(), (moved, Instant::now()));
            }
            replace_items(records, old_record, new_record);
            affected_services.insert(name);
            let backends = old.into_iter().chain(new).flat_map(|service| labelled(model, service));
            for new in backends.filter_map(|local| endpoint_item(model, local)) {
                records.put(new);
            }
        }
        for name in affected_services {
            let old: Vec<_> = records.failing_of(name).cloned().map(Item::Failing).collect();
            let service = model.services.get(name).into_iter();
            replace_items(
                records,
                old,
                service.flat_map(|service| failing_records(model, service)),
            );
        }
        for (id, old, new) in data.changes(&self.plugin_data) {
            let [old, new] = [old, new].map(|value| data_record(model, id, value?));
            replace_items(records, old, new);
        }
        self.plugin_data = data.clone();
        let Model { networks, endpoints, services, .. } = model.clone();
        self.networks = networks;
        self.endpoints = endpoints;
        self.services = services;
        self.snapshot.networks != old_snapshot.networks
            || self.snapshot.records.changes(&old_snapshot.records).next().is_some()
    }
}

fn replace_items(
    records: &mut Records,
    old: impl IntoIterator<Item = Item>,
    new: impl IntoIterator<Item = Item>,
) {
    for item in old {
        records.remove(&item);
    }
    for item in new {
        records.put(item);
    }
}

/// An endpoint's record. Its aliases are followed by those of its selectors that a service lists,
/// which is the form that every version reads.
fn endpoint_item(model: &Model, endpoint: &Endpoint) -> Option<Item> {
    endpoint.mac_key()?;
    let mut aliases = [&endpoint.spec.aliases, model.selectors_of(&endpoint.spec.name)].concat();
    if aliases.iter().any(|alias| is_label(alias)) {
        let selectors = model.backed_here(endpoint).flat_map(|service| label_selectors(service));
        let label_aliases: BTreeSet<_> = selectors.map(|(_, alias)| alias).collect();
        aliases.retain(|alias| !is_label(alias) || label_aliases.contains(alias));
    }
    Some(Item::Endpoint(EndpointRecord {
        vni: vni_of(model, &endpoint.spec.network)?,
        name: endpoint.spec.name.clone(),
        aliases,
        addresses: endpoint.addresses.clone(),
        mac: endpoint.mac.to_string(),
    }))
}

/// The service's backends that select endpoints by container label, each with the selector that
/// encodes the label.
fn label_selectors(service: &Service) -> impl Iterator<Item = (&BackendTarget, &String)> {
    service.spec.backends.iter().filter_map(|backend| match &backend.target {
        target @ BackendTarget::Endpoint(alias) if is_label(alias) => Some((target, alias)),
        _ => None,
    })
}

fn labelled<'m>(model: &'m Model, service: &'m Service) -> impl Iterator<Item = &'m Arc<Endpoint>> {
    let selected =
        label_selectors(service).flat_map(|(label, _)| model.with_alias(service.segment, label));
    selected.filter_map(|(name, _)| model.endpoints.get(name))
}

fn service_record(model: &Model, service: &Service) -> Option<Item> {
    let vni = vni_of(model, &service.spec.network)?;
    Some(Item::Service(records::Service { vni, body: resolved_spec(service)?.to_json() }))
}

fn data_record(model: &Model, id: &DataKey, value: &str) -> Option<Item> {
    let table = id.table.clone();
    let key = id.key.clone();
    let value = BASE64_STANDARD.encode(value);
    Some(Item::Data(DataRecord { vni: vni_of(model, &id.network)?, table, key, value }))
}

fn failing_records(model: &Model, service: &Service) -> impl Iterator<Item = Item> {
    service.failing_here(model).filter_map(|(target, port)| {
        let vni = vni_of(model, &service.spec.network)?;
        Some(Item::Failing(FailingBackend::new(vni, &service.spec.name, target, port)))
    })
}
