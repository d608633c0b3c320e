//! The keys of a guest that attaches by vhost-user, instead of a TAP.

use std::path::PathBuf;

use super::keys::PortKeys as Keys;
use crate::device::{VhostUser, VhostUserRole};
use crate::document::values::parse_string;
use crate::document::{Fields, Format};
use crate::schema::shape::Shape;

const SOCKET_DIRECTORY: &str = "/run/heddle/guests";
/// The room in `sockaddr_un`.
const MAX_PATH_LEN: usize = 107;
/// The protocol numbers the rings with one byte.
const MAX_QUEUES: u16 = 128;

/// The path appears unquoted in the arguments of QEMU and DPDK, and in libvirt's XML.
pub(super) const SOCKET: Format<PathBuf> =
    Format::new(Shape::text("an absolute path", "/run/vm1.sock", "^/[A-Za-z0-9_./-]+$"), |node| {
        let is_valid = |text: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "_./-".contains(c);
            text.starts_with('/')
                && !text.ends_with('/')
                && text.len() <= MAX_PATH_LEN
                && text.chars().all(is_plain)
        };
        let expected = "an absolute path of at most 107 letters, digits, `_`, `.`, `-` and `/`";
        parse_string(node, expected, "", is_valid).map(PathBuf::from)
    });

impl VhostUser {
    /// Reads the keys of the guest `name`; `None` if it has a TAP.
    pub(super) fn read(fields: &mut Fields<'_>, name: &str) -> Option<Self> {
        if !fields.has("vhost_user") {
            fields.forbid(&["socket"], "without `vhost_user`", "with `vhost_user`");
        }
        let role = fields.explicit(Keys::vhost_user)?;
        fields.forbid(&["device"], "with `vhost_user`", "for a guest with a TAP");
        let queues = fields.get(Keys::queues);
        if queues > MAX_QUEUES {
            fields.conflict("queues", queues, "at most 128 with `vhost_user`");
        }
        let is_unprivileged = fields.has("user") || fields.has("group");
        if role == VhostUserRole::Client && is_unprivileged && !fields.has("socket") {
            fields.report_missing("socket", "a path where the hypervisor may create its socket");
        }
        let default_socket = || format!("{SOCKET_DIRECTORY}/{name}.sock").into();
        Some(Self { role, socket: fields.explicit(Keys::socket).unwrap_or_else(default_socket) })
    }
}
