//! Sets a POSIX ACL (acl(5)) on the API socket, in the kernel's xattr format
//! (`linux/posix_acl_xattr.h`).

use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, setxattr};

const ATTRIBUTE: &str = "system.posix_acl_access";
const VERSION: u32 = 2;
/// What entries are for (`linux/posix_acl.h`), in the order in which they have to be.
const OWNER: u16 = 1;
const USER: u16 = 2;
const OWNING_GROUP: u16 = 4;
const GROUP: u16 = 8;
const MASK: u16 = 16;
const OTHERS: u16 = 32;
/// The ID of entries that name no user or group.
const UNDEFINED_ID: u32 = u32::MAX;
const READ_AND_WRITE: u16 = 6;

/// Lets users and groups read and write a file, beside its owner and its group. Others may not.
pub(crate) fn share(path: &Path, users: &[u32], groups: &[u32]) -> io::Result<()> {
    Ok(setxattr(path, ATTRIBUTE, &list(users, groups), XattrFlags::empty())?)
}

fn list(users: &[u32], groups: &[u32]) -> Vec<u8> {
    let each = |tag, numbers: &[u32]| {
        let mut numbers = numbers.to_vec();
        numbers.sort_unstable();
        numbers.dedup();
        numbers.into_iter().map(move |number| (tag, READ_AND_WRITE, number))
    };
    let one = |tag, may| [(tag, may, UNDEFINED_ID)];
    let entries = one(OWNER, READ_AND_WRITE).into_iter().chain(each(USER, users));
    let entries = entries.chain(one(OWNING_GROUP, READ_AND_WRITE)).chain(each(GROUP, groups));
    let entries = entries.chain(one(MASK, READ_AND_WRITE)).chain(one(OTHERS, 0));
    let bytes = entries.flat_map(|(tag, may, number)| {
        let [tag, may] = [tag, may].map(u16::to_le_bytes);
        [&tag[..], &may, &number.to_le_bytes()].concat()
    });
    VERSION.to_le_bytes().into_iter().chain(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_in_order_and_has_a_mask() {
        let list = list(&[9, 7, 9], &[8]);
        let tags: Vec<u8> = list[4..].chunks_exact(8).map(|entry| entry[0]).collect();
        assert_eq!(tags, [1, 2, 2, 4, 8, 16, 32]);
        assert_eq!(list[12..20], [2, 0, 6, 0, 7, 0, 0, 0]);
    }
}
