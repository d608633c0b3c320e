//! Applies a plan to devices and tables. Removals update the tables first, additions the devices.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::clock::since_epoch;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use model::{Change, Endpoint, Model, Plan, Service};

use crate::SwitchError;
use crate::host_network::concerns_host;
use crate::plane::Device;
use crate::{Switch, backends, compile};

impl Switch {
    /// Carries a plan out, once its records are stored. What goes is out of the tables before its
    /// device is removed, and removed before what comes is made, which may be of the same name;
    /// what comes is served before the tables name it. Untouched ports lose nothing.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn carry_out(&mut self, plan: Plan) -> Result<(), SwitchError> {
        self.changes.notify_one();
        let Plan { next, changes, retired, .. } = plan;
        let mut services = backends::concerned(&changes, next.model());
        if changes.iter().any(Change::is_of_remote) {
            services.extend(self.examined.services_elsewhere());
        }
        let named = changes.clone();
        let concerns_ports = changes.iter().any(|one| !one.is_of_remote() && !one.is_of_service());
        let concerns_host = concerns_host(&changes, next.model());
        self.prepare_host(&changes, next.model());
        let (going, coming): (Vec<_>, Vec<_>) = changes.into_iter().partition(Change::is_removal);
        self.remove(&going, next.model())?;
        if concerns_ports || named.is_empty() {
            self.follow_parents(next.model(), false);
        }
        if concerns_ports {
            self.plane.prepare_tunnels(&mut self.ports, next.model())?;
        }
        self.add(&coming, next.model())?;
        if coming.iter().any(Change::is_of_host_port) {
            self.follow_parents(next.model(), true);
        }
        self.inventory = next;
        if concerns_ports {
            self.plane.follow_ports(&mut self.ports, false)?;
        }
        self.end_handover();
        if concerns_host {
            self.update_host();
        }
        self.take_in_published()?;
        self.plane.names().follow(named, self.inventory.model());
        if let Err(error) = self.inventory.release(&retired) {
            tracing::error!(%error, "an identifier was released twice");
        }
        if !services.is_empty() {
            self.attend_backends(&services)?;
        }
        self.ports.open();
        Ok(())
    }

    pub(crate) fn remove(&mut self, changes: &[Change], model: &Model) -> Result<(), SwitchError> {
        if changes.is_empty() {
            return Ok(());
        }
        if changes.iter().any(|one| !one.is_of_remote() && !one.is_of_service()) {
            self.plane.flush_frames();
        }
        let tables = compile::apply(&self.plane.tables(), changes, model, &self.ways);
        let tables = self.follow_listeners(tables, model);
        self.begin_handover(&[]);
        self.plane.publish(tables)?;
        // Nobody may be sent copies whose port's number is another's next.
        self.ports.aim(&self.plane, model)?;
        for change in changes {
            match change {
                Change::EndpointRemoved(endpoint) => self.ports.detach(&self.plane, endpoint.id)?,
                Change::NetworkRemoved(network) => self.plane.leave(network)?,
                Change::UplinkRemoved(uplink) => self.ports.detach(&self.plane, uplink.id)?,
                Change::PeerRemoved(peer) => {
                    self.plane.fill_in(peer.id)?;
                    self.scout.forget(peer.id);
                    self.sounder.prober().inspect(|prober| prober.remove(peer.id));
                    self.ways.remove(peer.id);
                }
                Change::UnderlayRemoved(underlay) => {
                    self.ports.detach(&self.plane, underlay.id)?;
                    self.sounder.follow(model);
                }
                _ => {}
            }
        }
        self.replug(changes, model)?;
        // What was learned behind removed ports goes before their numbers are given again.
        self.plane.sweep()?;
        // What was heard of them, too.
        while self.listen()? {}
        Ok(())
    }

    pub(crate) fn add(&mut self, changes: &[Change], model: &Model) -> Result<(), SwitchError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.plane.record_owners(changes);
        for change in changes {
            self.prepare(change, model)?;
        }
        self.replug(changes, model)?;
        self.follow(changes, model);
        self.begin_handover(changes);
        let rerouted = self.scout.find(&self.ports, model, &mut self.ways);
        let rerouted = rerouted.and(self.ways.secure(model, &self.manual, since_epoch()));
        let tables = compile::apply(&self.plane.tables(), changes, model, &self.ways);
        self.plane.publish(compile::reroute(&tables, &rerouted, model, &self.ways))?;
        // Where remotes are makes no difference to ports: a peer with its first or last one changes too.
        if changes.iter().all(|change| change.is_of_remote() || change.is_of_service()) {
            return Ok(());
        }
        let added: Vec<_> = changes
            .iter()
            .filter_map(|change| match change {
                Change::EndpointAdded(endpoint) => Some(endpoint.id),
                _ => None,
            })
            .collect();
        self.ports.aim(&self.plane, model)?;
        self.ports.raise(&self.plane, &added);
        self.attend_listeners(model)
    }

    fn prepare(&mut self, change: &Change, model: &Model) -> Result<(), SwitchError> {
        match change {
            Change::EndpointAdded(endpoint) => {
                if let Some(network) = model.networks.get(&endpoint.spec.network) {
                    self.ports.attach(&self.plane, &self.instance, endpoint, network)?;
                    self.warn_of(endpoint.id);
                }
            }
            Change::EndpointChanged { new, .. } => {
                if let Some(network) = model.networks.get(&new.spec.network) {
                    self.ports.change(&self.plane, &self.instance, new, network)?;
                }
            }
            Change::NetworkAdded(network) => self.plane.join(network)?,
            Change::NetworkChanged { new, .. } => {
                self.plane.rejoin(new);
                for endpoint in
                    model.endpoints_of(&new.spec.name).chain(model.host_port(&new.spec.name))
                {
                    self.ports.change(&self.plane, &self.instance, endpoint, new)?;
                }
            }
            Change::UplinkAdded(uplink) => {
                self.ports.plug(&self.plane, uplink, model)?;
                self.warn_of(uplink.id);
            }
            Change::UplinkChanged { new, .. } => self.ports.replug(&self.plane, new, model)?,
            Change::UnderlayAdded(underlay) => {
                self.ports.lay(&self.plane, underlay, model)?;
                self.warn_of(underlay.id);
                for peer in model.peers.values() {
                    self.plane.tunnel(peer.id, underlay.id)?;
                }
            }
            Change::UnderlayChanged { new, .. } => self.ports.relay(&self.plane, new, model)?,
            Change::PeerAdded(peer) => {
                if let Some(underlay) = &model.underlay {
                    self.plane.tunnel(peer.id, underlay.id)?;
                }
            }
            Change::EndpointRemoved(_)
            | Change::NetworkRemoved(_)
            | Change::UplinkRemoved(_)
            | Change::UnderlayRemoved(_)
            | Change::PeerRemoved(_)
            | Change::PeerChanged { .. }
            | Change::RemoteAdded(_)
            | Change::RemoteChanged { .. }
            | Change::RemoteRemoved(_)
            | Change::ServiceAdded(_)
            | Change::ServiceChanged { .. }
            | Change::ServiceRemoved(_) => {}
        }
        Ok(())
    }

    /// Tells uplinks which stations are behind them now, and the underlay which networks are.
    fn replug(&mut self, changes: &[Change], model: &Model) -> Result<(), WorkerError> {
        let network = |endpoint: &Endpoint| model.networks.get(&endpoint.spec.network);
        let networks = changes.iter().filter_map(|change| match change {
            Change::EndpointAdded(endpoint)
            | Change::EndpointRemoved(endpoint)
            | Change::EndpointChanged { new: endpoint, .. } => network(endpoint),
            Change::NetworkAdded(network)
            | Change::NetworkRemoved(network)
            | Change::NetworkChanged { new: network, .. } => Some(network),
            // They are told when they are plugged in, or changed.
            Change::UplinkAdded(_) | Change::UplinkRemoved(_) | Change::UplinkChanged { .. } => {
                None
            }
            _ => None,
        });
        let parents = networks.filter_map(|network| network.spec.parent.as_ref());
        let devices: BTreeSet<&str> = parents.map(|parent| &*parent.device).collect();
        for uplink in devices.into_iter().filter_map(|device| model.uplinks.get(device)) {
            self.ports.replug(&self.plane, uplink, model)?;
        }
        if let Some(underlay) = model.underlay.as_ref().filter(|_| ends_change(changes, model)) {
            self.ports.relay(&self.plane, underlay, model)?;
        }
        Ok(())
    }

    /// Has the ways to peers found, in proportion to what changes.
    pub(crate) fn follow(&mut self, changes: &[Change], model: &Model) {
        // There may be sockets for it by now.
        if self.sounder.prober().is_none() {
            self.sounder.follow(model);
        }
        for change in changes {
            match change {
                Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                    self.scout.look_for(model.peers.values());
                    self.sounder.follow(model);
                }
                Change::PeerAdded(peer) | Change::PeerChanged { new: peer, .. } => {
                    self.scout.look_for([peer]);
                    self.sounder
                        .prober()
                        .inspect(|prober| prober.insert(peer.id, peer.spec.address));
                }
                _ => {}
            }
        }
    }

    fn warn_of(&self, port: PortId) {
        if let Some(port) = self.ports.port(port)
            && let Device::Waiting { reason, .. } = &port.device
        {
            tracing::warn!(port = port.name(), reason, "waiting for its device");
        }
    }
}

/// Whether other networks and services may use the underlay than before.
fn ends_change(changes: &[Change], model: &Model) -> bool {
    let is_local = |service: &Arc<Service>| {
        service.spec.ports.iter().any(|port| port.published.is_some_and(|one| one.is_local))
    };
    let concerns = |change: &Change| match change {
        Change::NetworkAdded(_) | Change::NetworkRemoved(_) | Change::NetworkChanged { .. } => true,
        Change::EndpointAdded(_) | Change::EndpointRemoved(_) | Change::EndpointChanged { .. } => {
            model.services.values().any(is_local)
        }
        change => change.is_of_service(),
    };
    changes.iter().any(concerns)
}
