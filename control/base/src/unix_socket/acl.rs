//! Sets a POSIX ACL (acl(5)) on the API socket, in the kernel's xattr format
//! (`linux/posix_acl_xattr.h`).

use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, setxattr};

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
pub(crate) fn share(path: &Path, users: &[u32], groups: &[u32]) -> io::Result<()> {
    Ok(setxattr(path, XATTR_NAME, &encode(users, groups), XattrFlags::empty())?)
}

fn encode(users: &[u32], groups: &[u32]) -> Vec<u8> {
    let named_entries = |tag, ids: &[u32]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().map(move |id| (tag, READ_WRITE, id))
    };
    let unnamed_entry = |tag, permissions| [(tag, permissions, UNDEFINED_ID)];
    let entries =
        unnamed_entry(TAG_OWNER, READ_WRITE).into_iter().chain(named_entries(TAG_USER, users));
    let entries = entries
        .chain(unnamed_entry(TAG_OWNING_GROUP, READ_WRITE))
        .chain(named_entries(TAG_GROUP, groups));
    let entries =
        entries.chain(unnamed_entry(TAG_MASK, READ_WRITE)).chain(unnamed_entry(TAG_OTHERS, 0));
    let bytes = entries.flat_map(|(tag, permissions, id)| {
        let [tag, permissions] = [tag, permissions].map(u16::to_le_bytes);
        [&tag[..], &permissions, &id.to_le_bytes()].concat()
    });
    XATTR_VERSION.to_le_bytes().into_iter().chain(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_entries_are_sorted_deduplicated_and_include_a_mask() {
        let acl = encode(&[9, 7, 9], &[8]);
        let tags: Vec<u8> = acl[4..].chunks_exact(8).map(|entry| entry[0]).collect();
        assert_eq!(tags, [1, 2, 2, 4, 8, 16, 32]);
        assert_eq!(acl[12..20], [2, 0, 6, 0, 7, 0, 0, 0]);
    }
}
