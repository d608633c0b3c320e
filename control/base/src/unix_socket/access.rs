//! API authorization by Unix peer credentials.
//!
//! | client | access |
//! |---|---|
//! | root | everything; only root may read secrets, upgrade, or make a host a cluster manager |
//! | the daemon's user, and the group `heddle` | everything else |
//! | the group `heddle-view`, and users listed in `viewers` of `[host]` | read-only, without packet contents |
//!
//! The socket's mode and ACL already restrict access, but they are easily changed, so the peer
//! credentials are checked too. Users and groups are looked up per client, so changes apply at
//! once.

use std::fs;

use tokio::net::UnixStream;

const ADMIN_GROUP: &str = "heddle";
const VIEWER_GROUP: &str = "heddle-view";

/// The access level of an API client. Each role includes the rights of the roles listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// No access.
    Stranger,
    /// Read-only access.
    Viewer,
    /// May also change objects, and trace and capture packets.
    Admin,
    /// Root, who may also read secrets and replace the binary.
    Root,
}

/// The users and groups that may connect, besides root.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AllowedClients {
    pub(crate) admin_gid: Option<u32>,
    pub(crate) viewer_uids: Vec<u32>,
    pub(crate) viewer_gids: Vec<u32>,
}

/// The contents of this host's `/etc/passwd` and `/etc/group`.
#[derive(Debug, Default)]
struct Accounts {
    etc_passwd: String,
    etc_group: String,
}

impl AllowedClients {
    /// Resolves heddle's groups and the users in `viewers` on this host. Unknown names are skipped.
    pub fn of_host(viewers: &[String]) -> Self {
        Accounts::load().allowed_clients(viewers)
    }
}

/// The ID of a user of this host, who is given by name or by number.
pub fn user_id(user: &str) -> Option<u32> {
    lookup_id(&Accounts::load().etc_passwd, user).or_else(|| user.parse().ok())
}

/// The ID of a group of this host, which is given by name or by number.
pub fn group_id(group: &str) -> Option<u32> {
    lookup_id(&Accounts::load().etc_group, group).or_else(|| group.parse().ok())
}

/// Whether `group` is the primary group `gid` of the user `uid`, or lists that user.
pub fn is_in_group(uid: u32, gid: u32, group: u32) -> bool {
    let accounts = Accounts::load();
    let name_of = |text, id: u32| find_entry(text, 2, &id.to_string())?.first().copied();
    let user = name_of(&accounts.etc_passwd, uid);
    gid == group
        || name_of(&accounts.etc_group, group)
            .is_some_and(|name| accounts.is_member(name, user, gid))
}

/// The role of the client of `stream`. The users in `viewers` have read-only access.
pub fn role(stream: &UnixStream, viewers: &[String]) -> Role {
    let Ok(peer) = stream.peer_cred() else { return Role::Stranger };
    let uid = peer.uid();
    let gid = peer.gid();
    if uid == 0 {
        return Role::Root;
    }
    if uid == rustix::process::geteuid().as_raw() {
        return Role::Admin;
    }
    let role = Accounts::load().role(uid, gid, viewers);
    if role == Role::Stranger {
        tracing::warn!(uid, gid, "API access denied to unauthorized user");
    }
    role
}

impl Accounts {
    fn load() -> Self {
        let read_file = |file| fs::read_to_string(file).unwrap_or_default();
        Self { etc_passwd: read_file("/etc/passwd"), etc_group: read_file("/etc/group") }
    }

    fn allowed_clients(&self, viewers: &[String]) -> AllowedClients {
        AllowedClients {
            admin_gid: lookup_id(&self.etc_group, ADMIN_GROUP),
            viewer_uids: viewers
                .iter()
                .filter_map(|name| lookup_id(&self.etc_passwd, name))
                .collect(),
            viewer_gids: lookup_id(&self.etc_group, VIEWER_GROUP).into_iter().collect(),
        }
    }

    fn role(&self, uid: u32, gid: u32, viewers: &[String]) -> Role {
        let user = find_entry(&self.etc_passwd, 2, &uid.to_string());
        let name = user.and_then(|user| user.first().copied());
        if self.is_member(ADMIN_GROUP, name, gid) {
            return Role::Admin;
        }
        let is_listed_viewer = name.is_some_and(|name| viewers.iter().any(|viewer| viewer == name));
        let is_viewer = is_listed_viewer || self.is_member(VIEWER_GROUP, name, gid);
        if is_viewer { Role::Viewer } else { Role::Stranger }
    }

    /// Whether `group` is the user's primary group or one of its supplementary groups.
    fn is_member(&self, group: &str, name: Option<&str>, gid: u32) -> bool {
        let Some(group) = find_entry(&self.etc_group, 0, group) else { return false };
        let members = group.get(3).into_iter().flat_map(|members| members.split(','));
        let is_primary = group.get(2).is_some_and(|id| *id == gid.to_string());
        is_primary || name.is_some_and(|name| members.into_iter().any(|member| member == name))
    }
}

fn lookup_id(text: &str, name: &str) -> Option<u32> {
    find_entry(text, 0, name)?.get(2)?.parse().ok()
}

/// Finds the line of a passwd(5) or group(5) file whose column `field` (from zero) equals `value`,
/// and returns its columns.
fn find_entry<'t>(text: &'t str, field: usize, value: &str) -> Option<Vec<&'t str>> {
    let mut entries = text.lines().map(|line| line.split(':').collect::<Vec<_>>());
    entries.find(|fields| fields.get(field) == Some(&value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_accounts() -> Accounts {
        Accounts {
            etc_passwd: "root:x:0:0::/root:/bin/sh\nada:x:257:100::/:/bin/sh\ngrace:x:258:100::/:/bin/sh\n\
                    prometheus:x:67:67::/:/bin/false\nbroken\n"
                .to_owned(),
            etc_group: "root:x:0:\nheddle-x:x:66:grace\nheddle:x:68:ada\nheddle-view:x:69:joan,grace\nbroken\n"
                .to_owned(),
        }
    }

    #[test]
    fn role_follows_from_group_membership_and_the_viewers_list() {
        let viewers = ["prometheus".to_owned(), "nobody".to_owned()];
        let role = |uid, gid| test_accounts().role(uid, gid, &viewers);
        assert_eq!((role(257, 100), role(9, 68)), (Role::Admin, Role::Admin));
        assert_eq!([role(258, 100), role(67, 67), role(9, 69)], [Role::Viewer; 3]);
        assert_eq!((role(9, 66), role(25, 100)), (Role::Stranger, Role::Stranger));
        assert_eq!(Accounts::default().role(257, 68, &viewers), Role::Stranger);
    }

    #[test]
    fn allowed_clients_include_only_existing_accounts() {
        let viewers = ["nobody".to_owned(), "prometheus".to_owned()];
        let expected =
            AllowedClients { admin_gid: Some(68), viewer_uids: vec![67], viewer_gids: vec![69] };
        assert_eq!(test_accounts().allowed_clients(&viewers), expected);
        assert_eq!(Accounts::default().allowed_clients(&viewers), AllowedClients::default());
    }
}
