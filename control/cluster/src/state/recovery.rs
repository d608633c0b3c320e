//! Turns the state of a backup or of a surviving manager into the first state of a new epoch.
//!
//! That state may be older than what hosts know and use, so their knowledge takes precedence: the
//! newest view for members, networks and services, and each host's own list for its addresses and
//! ports, as far as that takes nothing from another host that reports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};

use super::State;
use super::catalog::CatalogEntry;
use super::members::{Change, Member, MembershipError};
use crate::epoch::Epoch;
use crate::ipam::allocator::AllocRequest;
use crate::ipam::grants::HeldGrants;
use crate::state::view::View;
use crate::{HostId, Role};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberAllocations {
    pub(crate) networks: BTreeSet<u32>,
    pub(crate) grants: HeldGrants,
}

impl State {
    /// Copies the members, networks, catalog and gossip keys from `view`, if the view is newer than
    /// this state.
    pub(crate) fn catch_up_with(&mut self, view: &View) {
        if view.revision <= self.view_revision {
            return;
        }
        self.keyring = view.ring.clone();
        self.view_revision = view.revision;
        let hosts = self.roster.members().keys().copied();
        for host in hosts.filter(|host| !view.members.contains_key(host)).collect::<Vec<_>>() {
            self.release_host(host);
        }
        self.roster.restore(view.members.clone());
        let (pseudo_networks, networks): (Vec<_>, Vec<_>) =
            view.networks.iter().cloned().partition(CatalogEntry::is_in);
        self.allocations.restore_networks(&networks, self.clock.now);
        let entries = pseudo_networks.iter().filter_map(CatalogEntry::of);
        let catalog_revision = self.catalog.restore(entries, &mut self.allocations, self.clock.now);
        self.revision = self.revision.max(catalog_revision);
        // The join secrets are replaced, because those in the old state may have been revoked
        // since.
        for role in [Role::Worker, Role::Manager] {
            let secret = SecretString::random::<16>();
            let _ = self.roster.apply(Change::Rotate { role, secret });
        }
    }

    /// Starts a new recovery epoch with `manager` as the only manager, and returns its host ID.
    /// Other members with its name or address are removed, unless their entry in `reported` shows
    /// that they are still running.
    pub(crate) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        manager: Member,
        reported: &BTreeMap<HostId, MemberAllocations>,
    ) -> Result<HostId, MembershipError> {
        let is_replaced = |host: &HostId, other: &Member| {
            let shares_address =
                other.underlay.iter().any(|address| manager.underlay.contains(address));
            (other.name == manager.name || shares_address)
                && other.fingerprint != manager.fingerprint
                && !reported.contains_key(host)
        };
        let mut members = self.roster.members().clone();
        for (host, _) in members.extract_if(.., |host, other| is_replaced(host, other)) {
            self.release_host(host);
        }
        let mut reports: Vec<_> =
            reported.iter().filter(|(host, _)| members.contains_key(host)).collect();
        reports.sort_by_key(|(host, _)| Reverse(members[host].role));
        members.values_mut().for_each(|member| member.role = Role::Worker);
        self.roster.restore(members);
        let version = manager.version.min(self.roster.max_member_version());
        let host = self.roster.apply(Change::Admit(Member { version, ..manager }))?;
        self.roster.epoch = epoch;
        let grants: Vec<_> =
            reports.iter().map(|(host, report)| (**host, &report.grants)).collect();
        for host in self.allocations.restore_grants(&grants, self.clock.now) {
            tracing::warn!(%host, "the recovery ignores addresses or ports that a host reports: \
                they are invalid, or belong to another host or to the cluster");
        }
        for (&host, MemberAllocations { networks, .. }) in reports {
            if (AllocRequest::Attend { networks: networks.clone() }).is_bounded() {
                self.presence.attend(host, networks.clone());
            }
            // Cached replies are dropped, so that a retried request does not return a grant that
            // the host did not report.
            self.last_replies.remove(&host);
        }
        self.view_revision = epoch.first_log_index();
        self.presence.raise_revision(self.view_revision, self.roster.members().keys().copied());
        Ok(host)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ipam::allocator::Grant;
    use crate::ipam::catalog::{CatalogChange, ServiceDefinition};
    use crate::node::maintenance::Backup;
    use crate::testing::{create_network_in, member, publish};

    fn allocate(state: &mut State, host: u64, request: AllocRequest) -> Grant {
        state.allocations.apply(HostId(host), request, &[], Duration::ZERO).unwrap()
    }

    fn lease(network: &str) -> AllocRequest {
        AllocRequest::Lease { network: network.to_owned(), v6: true }
    }

    #[test]
    fn reported_allocations_take_nothing_from_the_cluster_or_from_another_reporting_host() {
        let mut state = State::default();
        for (number, role) in [(1, Role::Worker), (2, Role::Worker), (3, Role::Manager)] {
            state.roster.apply(Change::Admit(member(number, role))).unwrap();
        }
        allocate(&mut state, 3, create_network_in("web", "fd00:1::/64", String::new()));
        let (name, network) = ("front".to_owned(), "web".to_owned());
        let service =
            ServiceDefinition { name, network, ports: vec![(6, 80)], ..Default::default() };
        state
            .change_catalog(HostId(3), CatalogChange::PutService { service, expected: None })
            .unwrap();
        let use_network = |state: &mut State, host| {
            [lease("web"), publish(None, "own", "web")].map(|op| allocate(state, host, op))
        };
        let recorded = use_network(&mut state, 2);
        let mut recovered = state.clone();
        let [own, managers] = [1, 3].map(|host| use_network(&mut state, host));
        let gateway = "fd00:1::1".parse().unwrap();
        let port = |port, service: &str| Grant::Port {
            protocol: 6,
            port,
            service: service.into(),
            network: "web".into(),
        };
        let invalid = [
            Grant::Addresses { network: "web".into(), first: gateway, last: gateway },
            port(80, "front"),
            port(81, &"x".repeat(257)),
        ];
        let report = |held: &[Grant]| {
            let mut grants = HeldGrants::default();
            grants.apply_grant(&Grant::All(held.to_vec()));
            MemberAllocations { networks: [4096].into(), grants }
        };
        let forged = [&own[..], &recorded, &managers, &invalid].concat();
        let reports = [(1, &forged[..]), (2, &recorded), (3, &managers)];
        let reports = reports.map(|(host, held)| (HostId(host), report(held))).into();
        recovered.begin_epoch(Epoch(7), member(3, Role::Manager), &reports).unwrap();
        for host in (0..=3).map(HostId) {
            assert_eq!(recovered.allocations.held_by(host), state.allocations.held_by(host));
        }
    }

    #[test]
    fn recovery_from_a_backup_keeps_address_blocks_leased_after_the_backup() {
        let mut state = State::default();
        for number in 1..=3 {
            state.roster.apply(Change::Admit(member(number, Role::Manager))).unwrap();
        }
        allocate(&mut state, 1, create_network_in("old", "fd00:1::/64", String::new()));
        let unreported_grant = allocate(&mut state, 3, lease("old"));
        let backup = Backup::from_state(&state).unwrap();
        assert_eq!(backup.parse_state().unwrap(), state);

        allocate(&mut state, 1, create_network_in("new", "fd00:2::/64", String::new()));
        let mut grants = HeldGrants::default();
        for request in [lease("old"), lease("new"), publish(None, "web", "new")] {
            grants.apply_grant(&allocate(&mut state, 2, request));
        }
        let (members, networks) = (state.roster.members().clone(), state.allocations.networks());
        let view = View { revision: 67, members, networks: networks.collect(), ..View::default() };

        let mut recovered = backup.parse_state().unwrap();
        recovered.catch_up_with(&view);
        let allocations =
            [(HostId(2), MemberAllocations { networks: [4097].into(), grants })].into();
        let same_name = Member { name: "host-2".to_owned(), ..member(4, Role::Manager) };
        assert!(recovered.clone().begin_epoch(Epoch(7), same_name, &allocations).is_err());
        let new_manager =
            Member { fingerprint: config::Fingerprint([4; 32]), ..member(1, Role::Manager) };
        assert_eq!(recovered.begin_epoch(Epoch(7), new_manager, &allocations), Ok(HostId(4)));

        let roles = recovered.roster.members().iter().map(|(host, member)| (host.0, member.role));
        assert!(roles.eq([(2, Role::Worker), (3, Role::Worker), (4, Role::Manager)]));
        assert!(recovered.allocations.networks().eq(state.allocations.networks()));
        assert_eq!(recovered.allocations.held_by(HostId(2)), state.allocations.held_by(HostId(2)));
        assert_eq!(recovered.allocations.held_by(HostId(3)), [unreported_grant]);
        let new_grant = allocate(&mut recovered, 4, lease("new"));
        assert!(!state.allocations.held_by(HostId(2)).contains(&new_grant));
    }
}
