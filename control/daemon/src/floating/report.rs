//! What `status` says about floating addresses.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use config::service::MAX_FLOATING_ADDRESSES;
use dataplane::ids::MacAddr;
use model::objects::{Model, Service};
use switch::host_network::may_have_backends;

use super::lan::Absence;
use super::{fitness, services_by_address};
use crate::{Daemon, FailoverProblem};

/// The state of one floating address, as this host knows it.
#[derive(Debug)]
pub struct FloatingReport {
    /// The address.
    pub address: IpAddr,
    /// The names of its services.
    pub services: Vec<String>,
    /// The name of the host that holds it.
    pub holder: Option<String>,
    /// Whether that is this host.
    pub is_held_here: bool,
    /// Why it does not work, or not fully.
    pub problem: Option<FailoverProblem>,
}

impl Daemon {
    /// The floating addresses of the services that this host knows.
    pub fn floating_reports(&self) -> Vec<FloatingReport> {
        let services = services_by_address(self.local.model());
        services
            .into_iter()
            .map(|(address, services)| self.floating_report(address, &services))
            .collect()
    }

    /// The services that publish a port on an address of the cluster's range, without having that
    /// as a floating address.
    pub fn ports_without_floating(&self) -> Vec<(&str, IpAddr)> {
        let services = self.local.model().services.values().map(|service| &service.spec);
        let mistakes = services.filter_map(|service| {
            let mut addresses = service.ports.iter().filter_map(|it| it.published?.address);
            let is_missing = |ip: &IpAddr| {
                self.floating_settings().allows(*ip) && !service.floating.addresses.contains(ip)
            };
            Some((&*service.name, addresses.find(is_missing)?))
        });
        mistakes.collect()
    }

    fn floating_report(&self, address: IpAddr, services: &[&Arc<Service>]) -> FloatingReport {
        let now = Instant::now();
        let elections = self.floating.responder.as_ref().map(|responder| responder.lock());
        let election = elections.and_then(|it| Some(it.addresses.get(&address)?.election.clone()));
        let holder = match &election {
            Some(election) => election.holder(now),
            None => self.cluster.state.recorded_holder(address),
        };
        let holder = holder.and_then(|host| self.cluster_view().members.get(&host));
        let owner = election.as_ref().and_then(|election| election.owner(now)).map(MacAddr);
        let problem = self.floating_problem(address, services, holder.is_some(), owner);
        FloatingReport {
            address,
            services: services.iter().map(|service| service.spec.name.clone()).collect(),
            holder: holder.map(|member| member.name.clone()),
            is_held_here: election.is_some_and(|election| election.is_held()),
            problem: problem.map(|(cause, fix)| FailoverProblem { cause, fix }),
        }
    }

    fn floating_problem(
        &self,
        address: IpAddr,
        services: &[&Arc<Service>],
        has_holder: bool,
        owner: Option<MacAddr>,
    ) -> Option<(String, String)> {
        const CHOOSE: &str = "choose a free address";
        let model = self.local.model();
        if !self.floating_settings().allows(address) {
            let ranges = self.floating_settings().ranges.iter().map(|range| format!("{range} "));
            let fix = format!(
                "allow it on a manager, as with `heddle cluster settings --floating {}{address}`",
                String::from_iter(ranges)
            );
            return Some(("is not in the cluster's range of floating addresses".to_owned(), fix));
        }
        let (cause, fix) = match (self.floating.attachments.get(&address), owner) {
            (None, _) if self.floating.attachments.len() < MAX_FLOATING_ADDRESSES => return None,
            (None, _) => (
                format!("is beyond the limit of {MAX_FLOATING_ADDRESSES}"),
                "let services share addresses",
            ),
            (_, Some(mac)) if has_holder => {
                (format!("is used by another device too, {mac}"), CHOOSE)
            }
            (_, Some(mac)) => (format!("is left to another device, {mac}"), CHOOSE),
            (Some(Err(Absence::OwnAddress)), _) => (
                "is assigned to a device of this host".to_owned(),
                "remove it there, and stop what assigns it, such as keepalived",
            ),
            (Some(Err(Absence::Broadcast)), _) => ("is a broadcast address".to_owned(), CHOOSE),
            (Some(Err(Absence::NoFirewall)), _) => (
                "needs heddle's nftables rules, so this host cannot hold it".to_owned(),
                "remove `outside.firewall = \"off\"`",
            ),
            (Some(Err(Absence::Failed(error))), _) => {
                (format!("cannot be held here: {error}"), "run `heddle doctor`")
            }
            _ if has_holder => return unserved_port(model, address, services),
            _ if fitness(model, services).served == 0 => (
                "has no holder, because no backend is ready".to_owned(),
                "see `heddle show services`",
            ),
            _ => (
                "has no holder".to_owned(),
                "a host needs a link and an address in its subnet; if one has both, run \
                 `heddle status` on the others, as keepalived may have assigned the address there",
            ),
        };
        Some((cause, fix.to_owned()))
    }
}

/// Only the proxy changes the IP version, and it needs a mesh port.
fn unserved_port(
    model: &Model,
    address: IpAddr,
    services: &[&Arc<Service>],
) -> Option<(String, String)> {
    services.iter().map(|service| &service.spec).find_map(|service| {
        let subnets = &model.networks.get(&service.network)?.spec.subnets;
        let has_version = subnets.iter().any(|subnet| subnet.is_v4() == address.is_ipv4())
            && may_have_backends(service, address.is_ipv4());
        let mut ports = service.floating_ports().filter(|it| it.address == address && !has_version);
        let ports = ports.find(|it| service.floating.socket_of(it.listener).is_none())?;
        let socket = std::net::SocketAddr::new(address, *ports.ports.start());
        let cause = format!(
            "does not answer at port {}: `{}` has no backends of its IP version",
            socket.port(),
            service.name
        );
        Some((
            cause,
            format!("publish the port on that address, as in {socket}:{}", ports.listener.port),
        ))
    })
}
