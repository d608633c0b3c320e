//! The paths of the cluster RPCs, with their request and response types.

/// Joins the cluster: takes a `JoinRequest` and returns an `Admission`.
pub(crate) const JOIN_PATH: &str = "/v1/join";

/// Requests addresses, ports and networks for a member: takes a `Request` and returns a `Reply`.
pub(crate) const ALLOCATE_PATH: &str = "/v1/ask";

/// Long poll for changes since a `Revision`: returns an `Update`, or nothing on timeout.
pub(crate) const VIEW_PATH: &str = "/v1/view";

/// Renews a host's certificate, with its current role: returns an `Admission`.
pub(crate) const RENEW_PATH: &str = "/v1/renew";

/// Changes the cluster's membership or settings: takes a `Change` and returns the affected
/// `HostId`. A leaving host uses it too.
pub(crate) const CHANGE_PATH: &str = "/v1/change";

/// Reports a member's own address and version: takes a `Member` and returns its `HostId`.
pub(crate) const NODE_INFO_PATH: &str = "/v1/tell";

/// Returns the join secret of a role, a `SecretString`.
pub(crate) const JOIN_SECRET_PATH: &str = "/v1/secret";

/// Rotates the gossip keys: takes nothing and returns a `Reply`.
pub(crate) const ROTATE_KEYS_PATH: &str = "/v1/keys/turn";

/// Replaces the CA and the join secrets: takes nothing and returns the new CA's `Fingerprint`.
pub(crate) const ROTATE_CA_PATH: &str = "/v1/ca/rotate";

/// Returns a `Usage` for each cluster-wide resource.
pub(crate) const USAGE_PATH: &str = "/v1/usage";

pub(crate) const BACKUP_PATH: &str = "/v1/backup";

/// A member's own status: takes a `StatusRequest` and returns a `Status`.
pub(crate) const STATUS_PATH: &str = "/v1/status";

/// Returns a member's cached cluster `View`, for recovery from a lost quorum.
pub(crate) const KNOWN_VIEW_PATH: &str = "/v1/recovery/view";

/// Returns a member's networks, address blocks and ports as `MemberAllocations`, for recovery from
/// a lost quorum.
pub(crate) const MEMBER_ALLOCATIONS_PATH: &str = "/v1/recovery/holdings";

/// Long poll for records: takes a `SyncRequest` and returns a `SyncResponse`, or nothing on
/// timeout.
pub(crate) const RECORDS_PATH: &str = "/v1/records";
