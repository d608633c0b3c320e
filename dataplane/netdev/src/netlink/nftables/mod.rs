//! An nftables client (`linux/netfilter/nf_tables.h`): replaces whole tables, and lists the chains
//! and rules of all tables.

mod egress;
mod listing;
mod replacement;
mod rule;
mod set;
mod table;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use rustix::io::Errno;
use rustix::net::RecvFlags;

pub use super::netfilter::Attributes;
use super::netfilter::{ANY_FAMILY, ARP, INET, Message, text};
use super::{Context, Error, Netlink, ignore_errnos};
use crate::sockopt::{ignore_overruns, set_send_buffer};
pub use listing::{ChainId, Expression, ListedChain, ListedRule};
pub use rule::{Action, Key, Mark, Match, Rule, state, status};
pub use set::Set;
use table::NEW_SET;
pub use table::{Chain, ChainKind, Hook, Table};

const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// `NFNL_SUBSYS_NFTABLES`, in the upper byte of a message's type.
const NFT_SUBSYS: u16 = 10;
const NEW_TABLE: u16 = NFT_SUBSYS << 8;
const DELETE_TABLE: u16 = NFT_SUBSYS << 8 | 2;
const DELETE_CHAIN: u16 = NFT_SUBSYS << 8 | 5;
const DELETE_RULES: u16 = NFT_SUBSYS << 8 | 8;
const DELETE_SET: u16 = NFT_SUBSYS << 8 | 11;

/// A netlink connection to nftables, in the namespace where it was opened. Keep it open between
/// changes: closing it waits for an RCU grace period if anything was deleted.
#[derive(Debug)]
pub struct Nftables {
    netlink: Netlink,
    commits: u32,
}

impl Nftables {
    /// Connects in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        let netlink = Netlink::open_netfilter()?;
        // A rejected transaction can have an error for each message, and the first is the cause.
        ignore_overruns(&netlink.socket).map_err(|errno| Error::Open(errno.into()))?;
        Ok(Self { netlink, commits: 0 })
    }

    /// The number of transactions that this connection has committed. Each has raised the
    /// [generation](Self::generation) by one, unless it changed nothing.
    pub fn commits(&self) -> u32 {
        self.commits
    }

    /// Creates a table, or replaces the one of its name. In each chain, a packet passes either the
    /// old rules or the new ones.
    ///
    /// # Errors
    /// [`enum@Error`]. If the kernel rejects the new table, the old one is unchanged.
    pub fn replace(&mut self, table: &Table) -> Result<(), Error> {
        self.replace_with(table, &[])
    }

    /// Like [`Nftables::replace`], with additional named sets.
    pub fn replace_with(&mut self, table: &Table, sets: &[(String, Set)]) -> Result<(), Error> {
        self.replace_in(INET, table, sets)
    }

    /// Like [`Nftables::replace_with`], in the `arp` family. Received packets pass its first hook,
    /// [`Hook::Prerouting`].
    pub fn replace_arp(&mut self, table: &Table, sets: &[(String, Set)]) -> Result<(), Error> {
        self.replace_in(ARP, table, sets)
    }

    /// Creates a table that lasts until the last copy of the returned socket is closed
    /// (`NFT_TABLE_F_OWNER`, Linux 5.12).
    pub fn create_owned(mut self, table: &Table) -> Result<std::os::fd::OwnedFd, Error> {
        const OWNER: u32 = 2;
        let attributes = [text(1, &table.name), super::netfilter::u32_attr(2, OWNER)].concat();
        let mut messages = vec![Message::new(NEW_TABLE, INET, attributes)];
        messages.extend(table.set_messages(INET, &table.sets_with(&[]), ""));
        messages.extend(table.chain_messages(INET, ""));
        self.commit(Context { operation: "create nftables table", device: &table.name }, messages)?;
        Ok(self.netlink.socket)
    }

    /// Removes a table of the `inet` family, if it exists.
    pub fn remove(&mut self, table: &str) -> Result<(), Error> {
        self.remove_from(INET, table)
    }

    /// Removes a table of the `arp` family, if it exists.
    pub fn remove_arp(&mut self, table: &str) -> Result<(), Error> {
        // The kernel may lack the family.
        ignore_errnos(&[Errno::OPNOTSUPP], self.remove_from(ARP, table))
    }

    fn remove_from(&mut self, family: u8, table: &str) -> Result<(), Error> {
        let context = Context { operation: "remove nftables table", device: table };
        self.commit(context, delete_table_messages(family, table))
    }

    /// Sends the messages as one transaction, and waits for its commit.
    fn commit(&mut self, context: Context<'_>, messages: Vec<Message>) -> Result<(), Error> {
        let [high, low] = NFT_SUBSYS.to_be_bytes();
        let header = [ANY_FAMILY, 0, high, low];
        let delimiter = |kind| (Message { kind, header, attributes: vec![] }, 0);
        let count = messages.len();
        let changes = (1..).zip(messages).map(|(number, message)| {
            let flags = match message.kind {
                DELETE_TABLE | DELETE_CHAIN | DELETE_RULES | DELETE_SET => 0,
                // The elements would otherwise be added to those of an existing set.
                NEW_SET => NLM_F_CREATE | NLM_F_EXCL,
                _ => NLM_F_CREATE | NLM_F_APPEND,
            };
            (message, flags | if number == count { NLM_F_ACK } else { 0 })
        });
        // All messages share one sequence number, so an error for any of them is reported as the
        // result of the whole transaction.
        let messages =
            [delimiter(BATCH_BEGIN)].into_iter().chain(changes).chain([delimiter(BATCH_END)]);
        let batch = self.netlink.encode(context, messages)?;
        // The send buffer must hold the whole transaction, which is one datagram. If enlarging it
        // fails, the send reports the error.
        let _ = set_send_buffer(&self.netlink.socket, batch.len() + 4096);
        let result = self.netlink.send_and_receive::<Message>(context, &batch, &mut |_| true);
        result.inspect_err(|_| self.discard_responses())?;
        self.commits = self.commits.wrapping_add(1);
        Ok(())
    }

    /// Empties the receive buffer, so that the next response has room.
    fn discard_responses(&self) {
        while rustix::net::recv(&self.netlink.socket, &mut [0; 1], RecvFlags::DONTWAIT).is_ok() {}
    }
}

/// Builds the messages that delete a table. They create the table first, because deleting a missing
/// table would fail.
fn delete_table_messages(family: u8, table: &str) -> Vec<Message> {
    [NEW_TABLE, DELETE_TABLE].map(|kind| Message::new(kind, family, text(1, table))).into()
}

#[cfg(test)]
mod tests;
