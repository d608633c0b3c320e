//! The report of a reload or its preview.

use config::KeyChange;
use derive_more::Display;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The result of reloading the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reloaded {
    /// Number of objects that were added or replaced.
    pub added: usize,
    /// Number of objects and tables of settings that were modified in place, keeping their devices
    /// or identity.
    pub changed: usize,
    /// Number of objects that were removed or replaced.
    pub removed: usize,
    /// Each of those objects and tables. It is empty if the reload changes nothing.
    #[serde(default)]
    pub changes: Vec<ObjectChange>,
    /// One message for each object created at run time that is inactive with the new file.
    pub left_out: Vec<String>,
    /// Keys of `[host]` whose new values take effect after a restart.
    pub needs_restart: Vec<String>,
    /// One message for each device or name that the file refers to and that does not exist yet. A
    /// preview has only the names.
    #[serde(default)]
    pub waiting: Vec<String>,
    /// The time until the previous configuration returns, unless the reload is confirmed; null if
    /// no confirmation is awaited.
    #[serde(default)]
    pub confirm_seconds: Option<u64>,
}

/// What a reload does to one object, or to one table of settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectChange {
    /// What happens to it.
    pub action: Action,
    /// Its kind.
    pub kind: ObjectKind,
    /// Its name; empty for a table that exists only once.
    pub name: String,
    /// The keys that differ, with the values that heddle allocates. An added or removed object has
    /// those that are no defaults.
    pub keys: Vec<KeyChange>,
    /// What the change interrupts or needs. Without any, its traffic loses no packet.
    pub costs: Vec<Cost>,
}

/// What happens to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "ReloadAction")]
pub enum Action {
    /// It is new.
    Add,
    /// It is modified in place.
    Change,
    /// It is removed, and added again under its name.
    Replace,
    /// It ends.
    Remove,
}

/// The table of the configuration file, or `parent` for the device of networks.
#[derive(
    Debug, Display, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "lowercase")]
#[expect(missing_docs, reason = "each variant is the name of a table")]
pub enum ObjectKind {
    Host,
    Underlay,
    Outside,
    Encryption,
    Cluster,
    Peer,
    Sa,
    Parent,
    Network,
    Port,
    Remote,
    Service,
}

/// One consequence of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Cost {
    /// Its kind.
    pub kind: CostKind,
    /// A description for people.
    pub detail: String,
}

/// The kinds of consequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CostKind {
    /// A device that heddle has created is deleted.
    DeviceDeleted,
    /// Such a device is deleted, and created again.
    DeviceRecreated,
    /// A device stays, and loses packets while its queues are reopened.
    DeviceReopened,
    /// A card becomes a parent or the underlay's device. With AF_XDP, some drivers reset its link.
    DeviceAttached,
    /// An existing device becomes a port, and no longer passes packets to its own network stack.
    DeviceTaken,
    /// An IP or MAC address is given up.
    AddressMoved,
    /// Open connections end.
    ConnectionsEnded,
    /// The host routes a subnet elsewhere.
    RoutesChanged,
    /// Keys change that decide which packets pass.
    TrafficAffected,
    /// A key takes effect only after a restart.
    RestartNeeded,
}

impl Reloaded {
    pub(super) fn of(changes: Vec<ObjectChange>) -> Self {
        let count =
            |actions: &[Action]| changes.iter().filter(|it| actions.contains(&it.action)).count();
        Self {
            added: count(&[Action::Add, Action::Replace]),
            changed: count(&[Action::Change]),
            removed: count(&[Action::Remove, Action::Replace]),
            changes,
            ..Self::default()
        }
    }
}

impl CostKind {
    pub(super) fn with(self, detail: impl Into<String>) -> Cost {
        Cost { kind: self, detail: detail.into() }
    }
}
