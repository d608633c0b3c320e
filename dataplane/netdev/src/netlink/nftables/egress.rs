//! Tables of the `netdev` family, whose egress hook also sees the frames of packet sockets.

use rustix::io::Errno;

use super::super::netfilter::{Message, NETDEV, nested, text, u32_attr};
use super::super::{Context, Error, ignore_errnos};
use super::table::{NEW_CHAIN, NEW_RULE};
use super::{NEW_TABLE, Nftables, Rule, delete_table_messages};

const CHAIN: &str = "egress";
const NF_NETDEV_EGRESS: u32 = 1;
const NFTA_HOOK_DEVS: u16 = 4;
const NFTA_DEVICE_PREFIX: u16 = 2;

impl Nftables {
    /// Creates or replaces a table that applies `rule` to the frames sent by every present and
    /// future device whose name starts with `device_prefix`. It needs Linux 6.17.
    pub fn replace_egress(
        &mut self,
        table: &str,
        device_prefix: &str,
        rule: &Rule,
    ) -> Result<(), Error> {
        let message = |kind, attributes: &[Vec<u8>]| {
            Message::new(kind, NETDEV, [text(1, table), attributes.concat()].concat())
        };
        let devices = nested(NFTA_HOOK_DEVS, &[text(NFTA_DEVICE_PREFIX, device_prefix)]);
        let hook = nested(4, &[u32_attr(1, NF_NETDEV_EGRESS), u32_attr(2, 0), devices]);
        let mut messages = delete_table_messages(NETDEV, table);
        messages.extend([
            message(NEW_TABLE, &[]),
            message(NEW_CHAIN, &[text(3, CHAIN), hook, text(7, "filter")]),
            message(NEW_RULE, &[text(2, CHAIN), rule.encode("")]),
        ]);
        self.commit(Context { operation: "create nftables table", device: table }, messages)
    }

    /// Removes a table of [`Nftables::replace_egress`], if it exists.
    pub fn remove_egress(&mut self, table: &str) -> Result<(), Error> {
        // The kernel may lack the family.
        ignore_errnos(&[Errno::OPNOTSUPP], self.remove_from(NETDEV, table))
    }
}
