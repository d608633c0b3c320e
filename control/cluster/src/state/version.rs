//! The cluster protocol version, which covers messages between hosts and the managers' log and
//! state.
//!
//! Versions coexist during a rolling upgrade. A new field in a message needs no new version: older
//! hosts ignore it, and newer hosts have a default. Managers refuse a member that is more than one
//! version ahead of the cluster, so a host that skips a release raises its version step by step.
//!
//! Raft commands are stricter, because each manager computes the state itself and an older one
//! would store it without the new part. A new command, or the use of a new field in an existing
//! one, needs a new version. The managers log no such command until all hosts support it, and admit
//! no older host afterwards. The effect of an existing command never changes.
//!
//! | version | adds |
//! |---|---|
//! | 2 | the [catalog](super::catalog) |
//! | 3 | swarm services whose published ports are objects of their own; the cluster's settings and shortages of addresses in the catalog; [further network keys](has_version_3_keys) |
//! | 4 | [further forms of access rules](config::policy::has_extended_syntax) in a network; the network key `fragment` |
//! | 5 | the notices by which hosts agree on the holder of a VIP; [floating addresses](crate::floating) |
//! | 6 | [the creators](super::creators) of networks and services, and a worker's share of them; [sealed views](super::seal); [all keys for the services of overlays](SERVICE_KEYS_VERSION) |

use std::collections::BTreeMap;

use super::catalog::CatalogChange;
use super::members::{Change, Member};
use super::{RaftOperation, Request};
use crate::HostId;
use crate::ipam::allocator::AllocRequest;

/// This build's protocol version.
pub const VERSION: u32 = if cfg!(feature = "next") { 7 } else { 6 };

/// The oldest version that a host can run beside this build: that of heddle 0.6.0. The stored state
/// of a cluster may have older members, whose versions rise as they start this build.
pub const MIN_VERSION: u32 = 5;

/// The version since which hosts know the network keys of [`has_version_3_keys`]. An older host
/// cannot join a network that has one.
pub const NETWORK_KEYS_VERSION: u32 = 3;

/// The version since which hosts parse all forms of access rules, and know the key `fragment`. An
/// older host would keep a network's previous settings.
const RULE_SYNTAX_VERSION: u32 = 4;

/// The version since which the managers record which worker has created a network or a service.
pub const CREATORS_VERSION: u32 = 6;

/// The protocol version from which the services of overlays can have all keys of other services.
pub const SERVICE_KEYS_VERSION: u32 = 6;

/// The version since which a manager [seals](super::seal) its views.
pub(crate) const SEALS_VERSION: u32 = 6;

/// The version since which [`Change::Found`] replaces the CA of an existing cluster.
pub(crate) const CA_ROTATION_VERSION: u32 = 2;

/// The version that this host reports in place of that in its `entry`: the highest one that the
/// managers accept.
pub(crate) fn version_to_report(entry: &Member, members: &BTreeMap<HostId, Member>) -> u32 {
    let oldest = members.values().map(|member| member.version).min().unwrap_or(entry.version);
    oldest.saturating_add(1).max(entry.version).min(VERSION)
}

/// The names of the members that hold a cluster below [`MIN_VERSION`]. The others only wait for
/// these.
pub fn outdated_members(members: &BTreeMap<HostId, Member>) -> Vec<&str> {
    let oldest = members.values().map(|member| member.version).min();
    let is_outdated =
        |member: &&Member| member.version < MIN_VERSION && Some(member.version) == oldest;
    members.values().filter(is_outdated).map(|member| &*member.name).collect()
}

/// The protocol version that introduced a command. A new command gets a higher one than all before.
pub(crate) fn required_version(operation: &RaftOperation) -> u32 {
    match operation {
        RaftOperation::Serve(request) => min_version_for_request(request),
        RaftOperation::ServeWorker(request) => {
            min_version_for_request(request).max(CREATORS_VERSION)
        }
        RaftOperation::Change(change) => min_version_for_change(change),
        RaftOperation::RotateGossipKey { .. } => 1,
        #[cfg(feature = "next")]
        RaftOperation::Renew(_) => 7,
    }
}

fn min_version_for_request(request: &Request) -> u32 {
    request.requests.iter().map(min_version_for_op).max().unwrap_or(1)
}

/// The protocol version that introduced an allocation operation. The match has no catch-all, so
/// that a new operation must be added here.
fn min_version_for_op(op: &AllocRequest) -> u32 {
    match op {
        AllocRequest::Catalog(change) => change.min_version().max(match change {
            CatalogChange::UpdateNetwork { settings, .. } => min_version_for_network(settings),
            _ => 1,
        }),
        AllocRequest::CreateNetwork { settings, .. } => min_version_for_network(settings),
        AllocRequest::Review
        | AllocRequest::Attend { .. }
        | AllocRequest::RemoveNetwork { .. }
        | AllocRequest::Lease { .. }
        | AllocRequest::Claim { .. }
        | AllocRequest::Return { .. }
        | AllocRequest::Publish { .. }
        | AllocRequest::Unpublish { .. } => 1,
    }
}

/// The protocol version that a host needs for a network's settings, as JSON text.
pub fn min_version_for_network(settings: &str) -> u32 {
    let values: serde_json::Value = serde_json::from_str(settings).unwrap_or_default();
    if config::policy::has_extended_syntax(&values["acl"]) || values.get("fragment").is_some() {
        RULE_SYNTAX_VERSION
    } else if has_version_3_keys(settings) {
        NETWORK_KEYS_VERSION
    } else {
        1
    }
}

/// Whether a network's settings, as JSON text, have a key that needs [`NETWORK_KEYS_VERSION`].
pub fn has_version_3_keys(settings: &str) -> bool {
    let keys = [
        "peers",
        "learning",
        "no_gateway",
        "direct_routing",
        "trusted_devices",
        "accept_mark",
        "docker_ports",
        "manage_devices",
    ];
    let values: serde_json::Value = serde_json::from_str(settings).unwrap_or_default();
    let is_unfiltered =
        ["gateway_mode", "gateway_mode6"].iter().any(|key| values[key] == "unfiltered");
    has_swarm_keys(settings) || has_any_key(settings, &keys) || is_unfiltered
}

/// Whether a network's settings, as JSON text, tie it to a swarm.
pub(crate) fn has_swarm_keys(settings: &str) -> bool {
    has_any_key(settings, &["swarm", "swarm_subnet"])
}

fn has_any_key(settings: &str, keys: &[&str]) -> bool {
    let settings: serde_json::Value = serde_json::from_str(settings).unwrap_or_default();
    keys.iter().any(|key| settings.get(key).is_some())
}

fn min_version_for_change(change: &Change) -> u32 {
    match change {
        // `Found` creates a cluster or rotates its CA. Only the rotation is affected, because a new
        // cluster has no older members.
        Change::Found { .. } => CA_ROTATION_VERSION,
        Change::Admit(_)
        | Change::Update { .. }
        | Change::Rotate { .. }
        | Change::Appoint { .. }
        | Change::Dismiss(_)
        | Change::Configure(_) => 1,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::{VERSION, min_version_for_network, version_to_report};
    use crate::ipam::allocator::Usage;
    use crate::ipam::grants::HeldGrants;
    use crate::node::admission::{Admission, JoinRequest};
    use crate::node::credentials::NodeCredentials;
    use crate::raft::log_store::Snapshot;
    use crate::raft::types::Entry;
    use crate::records::replica::{SyncRequest, SyncResponse};
    use crate::state::members::Member;
    use crate::state::view::{Revision, Update};
    use crate::state::{Reply, Request, State};
    use crate::testing::member;
    use crate::{HostId, Role};

    type Examples = BTreeMap<String, Vec<Value>>;

    fn is_superset(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(old)) => {
                // No version has read a snapshot's ID, which openraft now leaves empty.
                let is_kept =
                    |key: &str| key == "snapshot_id" && new.get(key).is_some_and(Value::is_string);
                old.iter().all(|(key, old)| {
                    is_kept(key) || new.get(key).is_some_and(|new| is_superset(new, old))
                })
            }
            (Value::Array(new), Value::Array(old)) => {
                new.len() == old.len()
                    && new.iter().zip(old).all(|(new, old)| is_superset(new, old))
            }
            _ => new == old,
        }
    }

    /// Checks that the old version's examples parse, and that re-encoding them loses nothing.
    fn check_round_trip<T: Serialize + DeserializeOwned>(examples: &mut Examples, name: &str) {
        for old in examples.remove(name).unwrap_or_else(|| panic!("no {name}")) {
            let parsed: T = serde_json::from_str(&old.to_string())
                .unwrap_or_else(|error| panic!("{name}: {error} in {old}"));
            let reencoded = serde_json::to_value(parsed).unwrap();
            assert!(is_superset(&reencoded, &old), "{name}: {old} has become {reencoded}");
        }
    }

    #[test]
    fn host_reports_at_most_one_version_more_than_the_oldest_member() {
        let report = |own, other| {
            let with_version = |version| Member { version, ..member(1, Role::Worker) };
            let members = [(HostId(1), with_version(own)), (HostId(2), with_version(other))];
            version_to_report(&with_version(own), &members.into())
        };
        assert_eq!([report(1, 1), report(2, 1), report(1, 2), report(2, 2)], [2, 2, 2, 3]);
        assert_eq!(report(3, 1), 3, "an old worker does not lower the version of its manager");
        assert_eq!(report(VERSION + 1, VERSION), VERSION, "a downgrade is reported");
    }

    #[test]
    fn a_network_needs_the_version_of_its_newest_setting() {
        let settings =
            [r#"{"acl":"deny any"}"#, r#"{"peers":[]}"#, r#"{"peers":[],"acl":["reject"]}"#];
        assert_eq!(settings.map(min_version_for_network), [1, 3, 4]);
        assert_eq!(min_version_for_network(r#"{"fragment":true}"#), 4);
    }

    #[test]
    fn version_1_messages_and_stored_data_round_trip() {
        let examples: &mut Examples =
            &mut serde_json::from_str(include_str!("version/1.json")).unwrap();
        check_round_trip::<JoinRequest>(examples, "introduction");
        check_round_trip::<Admission>(examples, "admission");
        check_round_trip::<Member>(examples, "member");
        check_round_trip::<Revision>(examples, "revision");
        check_round_trip::<Option<Update>>(examples, "update");
        check_round_trip::<Request>(examples, "request");
        check_round_trip::<Reply>(examples, "reply");
        check_round_trip::<Role>(examples, "role");
        check_round_trip::<HostId>(examples, "host");
        check_round_trip::<Vec<Usage>>(examples, "usage");
        check_round_trip::<SyncRequest>(examples, "question");
        check_round_trip::<Option<SyncResponse>>(examples, "answer");
        check_round_trip::<Entry>(examples, "entry");
        check_round_trip::<Snapshot>(examples, "snapshot");
        check_round_trip::<State>(examples, "state");
        check_round_trip::<NodeCredentials>(examples, "card");
        check_round_trip::<HeldGrants>(examples, "held");
        assert!(examples.is_empty(), "{:?}", examples.keys());
    }
}
