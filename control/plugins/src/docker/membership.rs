//! Makes the cluster's members and their roles follow the nodes of a swarm.
//!
//! The cluster stores the node of each member, so the member is removed with its node. An enrolled
//! host is bound by its join token. A manager binds any other by address, or else by host name. A
//! host that is in no swarm is never touched. A reinstalled host is a new node, and its old member
//! is removed.
//!
//! A node counts as a manager while it has that role and is in the swarm's Raft group.
//! `docker swarm init --force-new-cluster` takes the other managers out of the group, but leaves
//! their role.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::objects::ClusterRole;
use client::{AsyncClient, Error};
use serde_json::json;

use super::engine_objects::{Manager, Node};
use super::swarm_api::{self, Member, SwarmObject, post_cluster, put_swarm};

#[derive(Debug, PartialEq)]
pub(super) enum Action<'m> {
    Bind(&'m Member, SwarmObject),
    /// Promotes the member, once the swarm manager at this address has confirmed by fingerprint
    /// that it is the same host.
    Promote(&'m Member, IpAddr),
    Demote(&'m Member),
    Remove(&'m Member),
}

impl Action<'_> {
    pub(super) async fn apply(&self, client: &AsyncClient) -> Result<(), Error> {
        let (member, role, change) = match self {
            Self::Bind(member, node) => {
                return put_swarm(client, "nodes", &json!({ "host": member.host, "node": node }))
                    .await;
            }
            Self::Promote(member, _) => (member, Some(ClusterRole::Manager), "promoted"),
            Self::Demote(member) => (member, Some(ClusterRole::Worker), "demoted"),
            Self::Remove(member) => (member, None, "removed"),
        };
        if let Some(role) = role {
            post_cluster(client, "appoint", &json!({ "host": member.name, "role": role })).await?;
        } else {
            // Rotates the join tokens, of which the removed node may have a copy. The removal comes
            // last, so that a failure repeats both steps.
            for role in [ClusterRole::Worker, ClusterRole::Manager] {
                post_cluster(client, "token", &json!({ "role": role, "rotate": true })).await?;
            }
            post_cluster(client, "dismiss", &json!({ "host": member.name })).await?;
        }
        tracing::info!(name = member.name, "cluster host {change}, as in the swarm");
        Ok(())
    }
}

/// The result of [`leave`].
pub(super) enum Departure {
    /// The host is no member, or its membership is not tied to a swarm node.
    Done,
    /// The managers have removed the host, which is a member until it learns that.
    Pending,
    /// The host is a manager that members outside the swarm may depend on.
    Refused,
}

/// Leaves the cluster after this host has left its swarm, if its membership is tied to a swarm
/// node.
pub(super) async fn leave(client: &AsyncClient) -> Result<Departure, Error> {
    let status = swarm_api::status(client).await?;
    let Some(this_host) = status.local_member().filter(|this_host| this_host.node.is_some()) else {
        return Ok(Departure::Done);
    };
    // A cluster manager remains a Raft voter until the other managers have committed its removal.
    if this_host.role == ClusterRole::Manager {
        let is_removed =
            post_cluster(client, "dismiss", &json!({ "host": this_host.name })).await.is_ok();
        if is_removed {
            return Ok(Departure::Pending);
        }
        // Do not force a manager to leave while the cluster has members outside the swarm, which
        // may depend on it.
        if status.members.iter().any(|member| member.node.is_none()) {
            return Ok(Departure::Refused);
        }
    }
    // With `force`, this host leaves the cluster even if no manager responds.
    post_cluster(client, "leave", &json!({ "force": true })).await?;
    tracing::info!("left the cluster of the swarm");
    Ok(Departure::Done)
}

/// Plans the membership changes that make the cluster match the swarm's `nodes`, which must have
/// been read after the `members`. To keep the quorum, changes that add managers come first, and
/// dead members are demoted or removed before live ones.
pub(super) fn plan<'m>(members: &'m [Member], swarm: &str, nodes: &[Node]) -> Vec<Action<'m>> {
    let bindings = match_nodes(members, swarm, nodes);
    let is_bound_already = |member: &&Member| bindings.iter().all(|(other, _)| other != member);
    let mut promotions = Vec::new();
    let mut other_actions = Vec::new();
    let mut bound_members: Vec<_> = members.iter().filter(is_bound_already).collect();
    bound_members.sort_by_key(|member| member.alive);
    let enrolled: BTreeSet<_> = members.iter().filter_map(|member| member.node_in(swarm)).collect();
    let unenrolled: Vec<_> = nodes.iter().filter(|node| !enrolled.contains(&*node.id)).collect();
    for member in bound_members {
        let Some(id) = member.node_in(swarm) else { continue };
        let node = nodes.iter().find(|node| node.id == id);
        let is_replaced = |old: &Node| unenrolled.iter().any(|new| replaces(new, member, old));
        let Some(node) = node.filter(|node| !is_replaced(node)) else {
            other_actions.push(Action::Remove(member));
            continue;
        };
        let manager =
            node.manager_status.as_ref().filter(|_| node.spec.role == ClusterRole::Manager);
        match (manager, member.role) {
            (Some(manager), ClusterRole::Worker) => promotions.extend(promotion(member, manager)),
            (None, ClusterRole::Manager) => other_actions.push(Action::Demote(member)),
            _ => {}
        }
    }
    let bind_action = |(member, node): (&'m Member, &Node)| {
        Action::Bind(member, SwarmObject { swarm: swarm.to_owned(), id: node.id.clone() })
    };
    bindings.into_iter().map(bind_action).chain(promotions).chain(other_actions).collect()
}

/// Plans the promotion of cluster workers that are swarm managers. Used when this host was demoted
/// in the swarm: it may be the cluster's only manager, but can no longer list all swarm nodes.
pub(super) fn promotions<'m>(members: &'m [Member], managers: &[Manager]) -> Vec<Action<'m>> {
    let promote = |member: &'m Member| {
        let node = member.node.as_ref()?;
        promotion(member, managers.iter().find(|manager| manager.id == node.id)?)
    };
    members.iter().filter(|member| member.role == ClusterRole::Worker).filter_map(promote).collect()
}

/// Whether this host must force a recovery of the cluster: it is the swarm leader, and at least
/// half of the cluster's voters are both dead and no longer in the swarm's Raft group. Only an
/// operator removes a node from that group; a partition or a failure does not.
pub(super) fn needs_recovery(members: &[Member], swarm: &str, nodes: &[Node]) -> bool {
    let raft_status = |id: &str| nodes.iter().find(|node| node.id == id)?.manager_status.as_ref();
    let this_node =
        members.iter().find(|member| member.own).and_then(|this_node| this_node.node_in(swarm));
    let is_lost_voter = |member: &&Member| {
        !member.alive && member.node_in(swarm).is_some_and(|id| raft_status(id).is_none())
    };
    let voters = members.iter().filter(|member| member.votes);
    let lost_voters = voters.clone().filter(is_lost_voter).count();
    this_node.and_then(raft_status).is_some_and(|this_node| this_node.leader)
        && lost_voters > 0
        && 2 * lost_voters >= voters.count()
}

/// Whether the node `new` is a reinstallation of the lost `member` on the node `old`, whose name or
/// address it could otherwise not take. A node chooses its host name, so that alone does not let a
/// worker replace a manager.
fn replaces(new: &Node, member: &Member, old: &Node) -> bool {
    let is_old_address = |address| {
        member.addresses.contains(&address) || node_addresses(old).any(|old| old == address)
    };
    let has_old_name = new.description.hostname == member.name
        && (member.role == ClusterRole::Worker || new.spec.role == ClusterRole::Manager);
    !member.alive
        && old.status.state == "down"
        && new.status.state == "ready"
        && (has_old_name || node_addresses(new).any(is_old_address))
}

fn promotion<'m>(member: &'m Member, manager: &Manager) -> Option<Action<'m>> {
    Some(Action::Promote(member, manager.address()?))
}

/// Matches live cluster members that are bound to no ready swarm node with ready nodes that have no
/// member, by address or else by name. A host that rejoins the swarm is a new node at the same
/// address. The swarm must list that address for the old node too; otherwise a member could avoid
/// removal by reporting another node's address.
fn match_nodes<'m, 'n>(
    members: &'m [Member],
    swarm: &str,
    nodes: &'n [Node],
) -> Vec<(&'m Member, &'n Node)> {
    let is_bound = |member: &Member, node: &Node| member.node_in(swarm) == Some(&node.id);
    let ready_nodes = || nodes.iter().filter(|node| node.status.state == "ready");
    let mut unbound_nodes: Vec<_> =
        ready_nodes().filter(|node| !members.iter().any(|member| is_bound(member, node))).collect();
    let mut unbound_members: Vec<_> = members.iter().filter(|member| member.alive).collect();
    unbound_members.retain(|member| !ready_nodes().any(|node| is_bound(member, node)));
    let address_matches = |member: &Member, node: &Node| {
        let is_old_node_address = |address: &IpAddr| {
            let mut old_nodes = nodes.iter().filter(|old| is_bound(member, old));
            old_nodes.any(|old| node_addresses(old).any(|old_address| old_address == *address))
        };
        node_addresses(node).any(|address| {
            member.addresses.contains(&address)
                && (member.node_in(swarm).is_none() || is_old_node_address(&address))
        })
    };
    let mut pairs = Vec::new();
    for matches in [&address_matches as &dyn Fn(&Member, &Node) -> bool, &hostname_matches] {
        unbound_members.retain(|member| {
            let mut candidates =
                (0..unbound_nodes.len()).filter(|&index| matches(member, unbound_nodes[index]));
            let (Some(index), None) = (candidates.next(), candidates.next()) else { return true };
            pairs.push((*member, unbound_nodes.swap_remove(index)));
            false
        });
    }
    pairs
}

fn node_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let manager_ip = node.manager_status.as_ref().and_then(Manager::address);
    let addresses = [node.status.addr.parse::<IpAddr>().ok(), manager_ip];
    addresses.into_iter().flatten().filter(|address| !address.is_unspecified())
}

fn hostname_matches(member: &Member, node: &Node) -> bool {
    member.node.is_none() && member.name == node.description.hostname
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn member(number: u8, role: &str, node: Option<(&str, &str)>) -> Member {
        let node = node.map(|(swarm, id)| json!({ "swarm": swarm, "id": id }));
        let member = json!({
            "host": number, "name": format!("host-{number}"), "role": role, "own": false,
            "votes": role == "manager", "alive": true, "addresses": [format!("192.0.2.{number}")], "node": node,
        });
        from_value(member).unwrap()
    }

    fn node(id: &str, role: &str, (name, address): (&str, u8), state: &str) -> Node {
        let node = json!({
            "ID": id, "Spec": { "Role": role }, "Description": { "Hostname": name },
            "Status": { "State": state, "Addr": format!("192.0.2.{address}") },
            "ManagerStatus": (role == "manager")
                .then(|| json!({ "Addr": format!("192.0.2.{address}:2377"), "Leader": address == 1 })),
        });
        from_value(node).unwrap()
    }

    fn bind<'m>(member: &'m Member, id: &str) -> Action<'m> {
        Action::Bind(member, SwarmObject { swarm: "s".to_owned(), id: id.to_owned() })
    }

    #[test]
    fn only_members_bound_to_this_swarm_are_promoted_demoted_or_removed() {
        let members = [
            member(1, "manager", Some(("s", "a"))),
            member(2, "worker", Some(("s", "b"))),
            member(3, "worker", Some(("s", "removed"))),
            member(4, "manager", Some(("other", "d"))),
            member(5, "manager", None),
            member(6, "worker", Some(("s", "f"))),
        ];
        let nodes = [
            node("a", "worker", ("", 1), "ready"),
            node("b", "manager", ("", 2), "ready"),
            node("f", "worker", ("", 6), "down"),
        ];
        let [first, second, third, ..] = &members;
        let promotion = Action::Promote(second, [192, 0, 2, 2].into());
        let expected = [promotion, Action::Demote(first), Action::Remove(third)];
        assert_eq!(plan(&members, "s", &nodes), expected);
    }

    #[test]
    fn lost_member_is_removed_for_a_new_node_with_its_name_or_address() {
        let is_removed = |role, alive, old_state, new: Node| {
            let members = [Member { alive, ..member(2, role, Some(("s", "old"))) }];
            let nodes = [node("old", role, ("host-2", 2), old_state), new];
            plan(&members, "s", &nodes).contains(&Action::Remove(&members[0]))
        };
        let new = |role, name, address| node("new", role, (name, address), "ready");
        assert!(is_removed("worker", false, "down", new("worker", "host-2", 67)));
        assert!(is_removed("manager", false, "down", new("worker", "other", 2)));
        assert!(is_removed("manager", false, "down", new("manager", "host-2", 67)));
        assert!(!is_removed("manager", false, "down", new("worker", "host-2", 67)));
        assert!(!is_removed("worker", false, "down", new("worker", "other", 67)));
        assert!(!is_removed("worker", true, "down", new("worker", "host-2", 67)));
        assert!(!is_removed("worker", false, "ready", new("worker", "host-2", 2)));
        assert!(!is_removed("worker", false, "down", node("new", "worker", ("host-2", 2), "down")));
    }

    /// Test data: three managers, as cluster members and as swarm nodes. The first is this host and
    /// the swarm leader.
    fn three_managers() -> ([Member; 3], [Node; 3]) {
        let ids = [(1, "a"), (2, "b"), (3, "c")];
        let member = |(number, id)| Member {
            own: number == 1,
            ..member(number, "manager", Some(("s", id)))
        };
        (ids.map(member), ids.map(|(number, id)| node(id, "manager", ("", number), "ready")))
    }

    #[test]
    fn cluster_is_recovered_only_if_dead_voters_have_left_the_swarm_raft_group() {
        let (mut members, mut nodes) = three_managers();
        (members[1].alive, members[2].alive) = (false, false);
        assert!(!needs_recovery(&members, "s", &nodes), "a partition");
        nodes[1].manager_status = None;
        assert!(!needs_recovery(&members, "s", &nodes), "the third may return");
        nodes[2].manager_status = None;
        assert!(needs_recovery(&members, "s", &nodes));
        assert!(needs_recovery(&members, "s", &nodes[..1]), "their nodes were removed already");
        assert!(!needs_recovery(&members, "other", &nodes));

        members[2].alive = true;
        assert!(!needs_recovery(&members, "s", &nodes), "there is a quorum");
        (members[2].alive, members[2].node) = (false, None);
        assert!(!needs_recovery(&members, "s", &nodes), "a voter outside the swarm");
        assert!(needs_recovery(&members[..2], "s", &nodes), "one of two");
        nodes[0].manager_status.as_mut().unwrap().leader = false;
        assert!(!needs_recovery(&members[..2], "s", &nodes), "another node leads");
    }

    #[test]
    fn managers_outside_the_swarm_raft_group_are_demoted_and_not_promoted_again() {
        let (mut members, mut nodes) = three_managers();
        (nodes[1].manager_status, nodes[2].manager_status) = (None, None);
        members[2].alive = false;
        let demotions = [Action::Demote(&members[2]), Action::Demote(&members[1])];
        assert_eq!(plan(&members, "s", &nodes), demotions);
        (members[1].role, members[2].role) = (ClusterRole::Worker, ClusterRole::Worker);
        assert_eq!(plan(&members, "s", &nodes), []);
    }

    #[test]
    fn member_is_not_bound_to_another_swarm_node_by_claiming_its_address() {
        let members = [member(2, "worker", Some(("s", "own")))];
        let nodes = [
            node("new", "worker", ("host-2", 2), "ready"),
            node("own", "worker", ("", 67), "down"),
        ];
        assert_eq!(plan(&members, "s", &nodes), []);
        assert_eq!(plan(&members, "s", &nodes[..1]), [Action::Remove(&members[0])]);
    }

    #[test]
    fn cluster_member_is_matched_to_a_swarm_node_by_address_before_host_name() {
        let members = [
            member(1, "worker", None),
            member(2, "worker", None),
            member(3, "worker", Some(("s", "left"))),
            member(4, "worker", None),
        ];
        let nodes = [
            node("a", "worker", ("host-1", 2), "ready"),
            node("b", "worker", ("host-1", 67), "ready"),
            node("c", "worker", ("host-3", 3), "ready"),
            node("d", "worker", ("host-4", 4), "down"),
            node("left", "worker", ("host-3", 3), "down"),
        ];
        let expected = [bind(&members[1], "a"), bind(&members[2], "c"), bind(&members[0], "b")];
        assert_eq!(plan(&members, "s", &nodes), expected);
    }
}
