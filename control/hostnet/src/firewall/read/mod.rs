//! Reads the kernel's rules into a [`Ruleset`].

mod legacy;
mod nft;
mod sets;
mod xtables;

use netdev::netlink::nftables::Nftables;

use super::Error;
use super::ruleset::Ruleset;

pub(super) use legacy::filter_tables as legacy_tables;
pub(super) use nft::tables as nft_tables;

impl Ruleset {
    /// Reads all nftables tables except those that heddle names after `device`, and the tables of
    /// legacy iptables that can drop. `iptables-legacy-save` runs only for a table that exists.
    /// It needs `CAP_NET_ADMIN`.
    pub fn load(device: &str) -> Result<Self, Error> {
        let mut tables = nft_tables(&mut Nftables::open()?, device)?;
        tables.extend(legacy_tables()?);
        Ok(Self { tables })
    }
}
