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

/// Reads all foreign tables, including those that cannot drop received or forwarded packets, such
/// as `nat`.
pub(super) fn all_tables(device: &str) -> Result<Ruleset, Error> {
    let mut tables = nft::tables_matching(&mut Nftables::open()?, device, |_| true)?;
    tables.extend(legacy::read_tables(&legacy::TABLES)?);
    Ok(Ruleset { tables })
}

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
