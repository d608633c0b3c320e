//! What `status` and `service ready` say about failover.

use std::time::Instant;

use cluster::{HostId, Liveness};
use model::objects::Service;

use super::{Group, group_key, number_of};
use crate::Daemon;

/// Why a service's failover cannot work on this host.
#[derive(Debug)]
pub struct FailoverProblem {
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub fix: String,
}

impl Daemon {
    /// Why a service's failover cannot work on this host, if it has failover and that is so.
    pub fn failover_problem(&self, service: &str) -> Option<FailoverProblem> {
        let config = &self.local.model().services.get(service)?.spec;
        if let Some(instance) = config.keepalived_instance() {
            return self.failover.keepalived.problem(instance, Instant::now());
        }
        let hosts = config.failover_hosts();
        let own_name = self.member_name();
        let is_member = |host: &&String| {
            self.cluster_view().members.values().any(|member| member.name == **host)
        };
        let (cause, fix) = if !hosts.is_empty() && !hosts.contains(&own_name) {
            (format!("`failover_hosts` lacks this host, `{own_name}`"), "add it".to_owned())
        } else {
            let stranger = hosts.iter().find(|host| !is_member(host))?;
            let cause = format!("`{stranger}` of `failover_hosts` is no member of a cluster here");
            (cause, "run `heddle cluster init` on one host and `heddle cluster join` on the others, or use the names of `heddle cluster status`".to_owned())
        };
        Some(FailoverProblem { cause, fix })
    }

    /// Why a service on a LAN should not be served by this host now, if that is so.
    pub fn unreadiness(&self, name: &str) -> Option<&'static str> {
        let model = self.local.model();
        let service = model.services.get(name)?;
        let network =
            model.networks.get(&service.spec.network).filter(|it| model.can_have_lan(it))?;
        if let Some(group) = self.group_of(service) {
            return group.unreadiness(Instant::now());
        }
        let readiness = self.switch().readiness(service);
        let is_ready = match service.spec.route_table {
            Some(table) => service.vips.iter().all(|vip| self.switch().has_vip_route(table, *vip)),
            None => readiness.serving > 0,
        };
        match readiness {
            _ if is_ready => None,
            _ if self.is_leaving() => Some("this host is drained or stopping"),
            _ if !self.switch().has_lan_link(network) => Some("its network has no link"),
            readiness if !readiness.has_results => {
                Some("the health of its backends is not known yet")
            }
            _ => Some("no backend is healthy"),
        }
    }

    /// A member in a service's `failover_hosts` that is alive, but whose notices do not arrive.
    pub fn unheard_host<'s>(&self, service: &'s Service) -> Option<&'s str> {
        let group = self.group_of(service).filter(|group| !group.is_listening(Instant::now()))?;
        let is_alive = |name: &str| {
            let mut members = self.cluster_view().members.iter();
            let host = members.find(|(_, member)| member.name == name).map(|(host, _)| *host);
            matches!(host.and_then(|host| self.liveness(host)), Some((Liveness::Alive, _)))
        };
        let is_heard = |host| host == group.own.host || group.heard.contains_key(&host);
        let mut hosts = service.spec.failover_hosts().iter().map(String::as_str);
        hosts.find(|name| !is_heard(number_of(name)) && is_alive(name))
    }

    /// The name in `failover_hosts` of the host that holds a service's VIPs.
    pub fn vip_holder<'s>(&self, service: &'s Service) -> Option<&'s String> {
        let HostId(holder) = self.group_of(service)?.election.holder(Instant::now())?;
        service.spec.failover_hosts().iter().find(|name| number_of(name) == holder)
    }

    fn group_of(&self, service: &Service) -> Option<&Group> {
        self.failover.groups.get(&group_key(self.local.model(), service)?.1)
    }
}
