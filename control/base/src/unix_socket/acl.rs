//! Sets a POSIX ACL (acl(5)) on the API socket, in the kernel's xattr format
//! (`linux/posix_acl_xattr.h`).

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, removexattr, setxattr};

const XATTR_NAME: &str = "system.posix_acl_access";
const XATTR_VERSION: u32 = 2;
/// The entry tags (`linux/posix_acl.h`), in the order that the kernel requires.
const TAG_OWNER: u16 = 1;
const TAG_USER: u16 = 2;
const TAG_OWNING_GROUP: u16 = 4;
const TAG_GROUP: u16 = 8;
const TAG_MASK: u16 = 16;
const TAG_OTHERS: u16 = 32;
/// The ID of entries that name no user or group.
const UNDEFINED_ID: u32 = u32::MAX;
const READ_WRITE: u16 = 6;

/// Grants read and write access to `users` and `groups`, besides the file's owner and group, and
/// denies it to others.
pub(crate) fn set_access_acl(path: &Path, users: &[u32], groups: &[u32]) -> io::Result<()> {
    Ok(setxattr(path, XATTR_NAME, &encode(users, groups), XattrFlags::empty())?)
}

/// Errors are ignored: there may be no ACL, and the peer credentials are checked anyway.
pub(crate) fn remove_access_acl(path: &Path) {
    _ = removexattr(path, XATTR_NAME);
}

fn encode(users: &[u32], groups: &[u32]) -> Vec<u8> {
    let sorted_unique = |ids: &[u32]| ids.iter().copied().collect::<BTreeSet<_>>().into_iter();
    let mut entries = vec![(TAG_OWNER, READ_WRITE, UNDEFINED_ID)];
    entries.extend(sorted_unique(users).map(|id| (TAG_USER, READ_WRITE, id)));
    entries.push((TAG_OWNING_GROUP, READ_WRITE, UNDEFINED_ID));
    entries.extend(sorted_unique(groups).map(|id| (TAG_GROUP, READ_WRITE, id)));
    entries.extend([(TAG_MASK, READ_WRITE, UNDEFINED_ID), (TAG_OTHERS, 0, UNDEFINED_ID)]);
    let bytes = entries.into_iter().flat_map(|(tag, permissions, id)| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    });
    XATTR_VERSION.to_le_bytes().into_iter().chain(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_entries_are_sorted_deduplicated_and_include_a_mask() {
        let acl = encode(&[9, 7, 9], &[8]);
        let tags: Vec<u8> = acl[4..].as_chunks::<8>().0.iter().map(|entry| entry[0]).collect();
        assert_eq!(tags, [1, 2, 2, 4, 8, 16, 32]);
        assert_eq!(acl[12..20], [2, 0, 6, 0, 7, 0, 0, 0]);
    }
}
