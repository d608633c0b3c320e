//! Local and remote endpoints as the subjects of rules. A question about one has the answer `None`
//! while that is not known yet.

use std::net::IpAddr;

use config::container::{self, is_label, label_alias};
use config::policy::Selection;
use config::service::BackendTarget;
use config::{ContainerNames, Netns};
use dataplane::ids::{MacAddr, SegmentId};
use dataplane::wire::ipv6;
use ipnet::IpNet;

use super::{RemoteIdentity, remote_key};
use crate::objects::{Endpoint, Model, Service};
use crate::{MacKey, Remote};

/// An endpoint of a network, on any host.
#[derive(Clone, Copy)]
pub struct Member<'m> {
    model: &'m Model,
    name: &'m str,
    aliases: &'m [String],
    names: Option<&'m ContainerNames>,
    place: Place<'m>,
}

#[derive(Clone, Copy)]
enum Place<'m> {
    Local(Local<'m>),
    Remote(&'m Remote, Option<&'m RemoteIdentity>),
}

/// What a [`Member`] needs of a local endpoint.
#[derive(Clone, Copy)]
pub(crate) struct Local<'m> {
    pub(crate) network: &'m str,
    pub(crate) netns: Option<&'m Netns>,
    pub(crate) segment: SegmentId,
    pub(crate) mac: MacAddr,
    pub(crate) addresses: &'m [IpNet],
}

impl Model {
    /// The local and remote endpoints of a segment.
    pub fn members_of(&self, segment: SegmentId) -> impl Iterator<Item = Member<'_>> {
        let start = (segment, MacAddr::default());
        let locals =
            self.endpoints_by_mac.from(&start).take_while(move |(key, _)| key.0 == segment);
        let remotes = self.remotes.from(&start).take_while(move |(key, _)| key.0 == segment);
        let locals = locals.map(|(_, endpoint)| Member::of_endpoint(self, endpoint));
        locals.chain(remotes.map(|(_, remote)| Member::remote(self, remote)))
    }

    /// The endpoint that has an address.
    pub fn member_at(&self, segment: SegmentId, address: IpAddr) -> Option<Member<'_>> {
        self.member((
            segment,
            self.address_owner(segment, &BackendTarget::Address(address, None))?.mac,
        ))
    }

    /// The endpoints behind a service, with those that drain.
    pub fn backends_of(&self, service: &Service) -> impl Iterator<Item = Member<'_>> {
        let segment = service.segment;
        service.targets().filter_map(move |target| {
            self.member((segment, self.address_owner(segment, target)?.mac))
        })
    }

    fn member(&self, key: MacKey) -> Option<Member<'_>> {
        match self.endpoints_by_mac.get(&key) {
            Some(endpoint) => Some(Member::of_endpoint(self, endpoint)),
            None => self.remotes.get(&key).map(|remote| Member::remote(self, remote)),
        }
    }
}

impl<'m> Member<'m> {
    /// An endpoint of this host.
    pub fn of_endpoint(model: &'m Model, endpoint: &'m Endpoint) -> Self {
        let Endpoint { segment, spec, addresses, mac, .. } = endpoint;
        let local = Local {
            network: &spec.network,
            netns: endpoint.netns(),
            segment: *segment,
            mac: *mac,
            addresses,
        };
        Self::of_local(model, &spec.name, &spec.aliases, local)
    }

    pub(crate) fn of_local(
        model: &'m Model,
        name: &'m str,
        aliases: &'m [String],
        local: Local<'m>,
    ) -> Self {
        let names = model.container(name).map(|container| &container.names);
        Self { model, name, aliases, names, place: Place::Local(local) }
    }

    /// An endpoint of another host.
    pub fn remote(model: &'m Model, remote: &'m Remote) -> Self {
        let identity = model.access_index.remotes.get(&remote_key(&remote.spec)).map(AsRef::as_ref);
        Self {
            model,
            name: remote.spec.name.as_deref().unwrap_or_default(),
            aliases: &remote.spec.aliases,
            names: identity.and_then(|identity: &RemoteIdentity| identity.names.as_ref()),
            place: Place::Remote(remote, identity),
        }
    }

    /// Whether its names are known. Docker Engine describes a container only after its start.
    pub fn is_identified(&self) -> bool {
        self.names.is_some() || !container::is_of_docker(self.name)
    }

    /// The names that its engine has reported.
    pub const fn names(&self) -> Option<&'m ContainerNames> {
        self.names
    }

    /// Its container's name, or else its own.
    pub fn container_name(&self) -> &'m str {
        match (self.names, self.aliases.first()) {
            (Some(names), _) => &names.name,
            (None, Some(alias)) if container::is_attachment(self.name) && !is_label(alias) => alias,
            _ => self.name,
        }
    }

    /// The name by which its user knows it, if its own is generated. That of a swarm's task is
    /// given without the task's ID.
    pub fn display_name(&self) -> Option<String> {
        const TASK_ID_LEN: usize = 25;
        let Some(ContainerNames { name, service, .. }) = self.names else {
            return container::name(self.name, self.aliases);
        };
        let slot =
            name.rsplit_once('.').filter(|(_, id)| service.is_some() && id.len() == TASK_ID_LEN);
        Some(slot.map_or(name.as_str(), |(slot, _)| slot).to_owned())
    }

    /// The name of its project, which is empty if it has none.
    pub fn project(&self) -> Option<&'m str> {
        let project = self.names.and_then(|names| names.project.as_deref());
        self.is_identified().then(|| project.unwrap_or_default())
    }

    /// The peer that hosts it, if it is remote.
    pub fn peer(&self) -> Option<&'m str> {
        match self.place {
            Place::Local(_) => None,
            Place::Remote(remote, _) => Some(&remote.spec.peer),
        }
    }

    /// Its addresses, with the link-local one and a guest's learned ones.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let learned =
            self.model.learned_addresses(self.name).filter(move |_| self.peer().is_none());
        let (addresses, mac) = match self.place {
            Place::Local(endpoint) => (endpoint.addresses, endpoint.mac),
            Place::Remote(remote, _) => (remote.addresses.as_slice(), remote.mac),
        };
        let unlisted = learned.chain([ipv6::link_local(mac)]).map(IpAddr::V6);
        addresses.iter().map(IpNet::addr).chain(unlisted)
    }

    /// Whether it is selected by a rule of an endpoint whose [project](Self::project) is
    /// `own_project`.
    pub fn matches(&self, selection: &Selection, own_project: Option<&str>) -> Option<bool> {
        let project = self.project()?;
        match selection {
            Selection::Container(name) => Some(name.eq_ignore_ascii_case(self.container_name())),
            Selection::Service { project: wanted, name } => {
                let wanted = wanted.as_deref().or(own_project)?;
                let service = self.names.and_then(|names| names.service.as_deref());
                let is_service = wanted.eq_ignore_ascii_case(project)
                    && service.is_some_and(|own| own.eq_ignore_ascii_case(name));
                Some(is_service || wanted.is_empty() && self.is_called(name))
            }
            Selection::Labels(labels) => {
                let answers = Vec::from_iter(
                    labels.iter().map(|(key, value)| self.has_label(&label_alias(key, value))),
                );
                if answers.contains(&Some(false)) {
                    return Some(false);
                }
                (!answers.contains(&None)).then_some(true)
            }
        }
    }

    /// Whether its container is in a further network.
    pub fn has_other_networks(&self) -> bool {
        match self.place {
            Place::Remote(_, identity) => {
                identity.is_some_and(|identity| identity.has_other_networks)
            }
            Place::Local(endpoint) => match self.model.container(self.name) {
                Some(container) => container.is_multihomed,
                None => self.model.in_netns(endpoint.netns).nth(1).is_some(),
            },
        }
    }

    /// Whether its rules identify the clients of published ports by their addresses.
    pub fn identifies_clients(&self) -> bool {
        match self.place {
            Place::Local(endpoint) => !self.model.policy_of(self.name, endpoint.network).is_basic(),
            Place::Remote(_, identity) => {
                identity.is_some_and(|identity| identity.identifies_clients)
            }
        }
    }

    /// Whether a plain name in a container's rule can select it, in some project.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let service = self.names.and_then(|names| names.service.as_deref());
        service.is_some_and(|service| service.eq_ignore_ascii_case(name)) || self.is_called(name)
    }

    pub(super) fn has_labels(&self) -> bool {
        !self.model.selectors_of(self.name).is_empty()
            || self.aliases.iter().any(|alias| is_label(alias))
    }

    pub(super) fn has_label(&self, selector: &String) -> Option<bool> {
        if !self.is_identified() {
            return None;
        }
        match self.place {
            _ if self.aliases.contains(selector) => Some(true),
            Place::Local(_) if self.model.selectors_of(self.name).contains(selector) => Some(true),
            Place::Local(_) => {
                let unconfirmed = self
                    .model
                    .container(self.name)
                    .map_or(&[][..], |container| &container.unconfirmed_labels);
                (!unconfirmed.contains(selector) && unconfirmed.len() < container::MAX_LABELS)
                    .then_some(false)
            }
            Place::Remote(_, Some(identity)) => identity.labels.get(selector).copied(),
            Place::Remote(_, None) => Some(false),
        }
    }

    /// Whether it has this name or alias, or is a backend of the heddle service with this name.
    fn is_called(&self, name: &str) -> bool {
        let aliases = self.aliases.iter().map(String::as_str);
        if aliases
            .chain([self.name, self.container_name()])
            .any(|own| own.eq_ignore_ascii_case(name))
        {
            return true;
        }
        let segment = match self.place {
            Place::Local(endpoint) => endpoint.segment,
            Place::Remote(remote, _) => remote.segment,
        };
        let service = self.model.services.get(name).filter(|service| service.segment == segment);
        service.into_iter().flat_map(|service| service.targets()).any(|target| match target {
            BackendTarget::Endpoint(backend) => backend == self.name,
            // A container's address may still be listed for its previous owner.
            BackendTarget::Address(address, _) => {
                self.names.is_none() && self.addresses().any(|own| own == *address)
            }
        })
    }
}
