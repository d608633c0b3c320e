//! Views of a packet: parsing, header access and rewriting. Nothing here reads a table.

pub mod address;
pub mod class;
pub(crate) mod dhcp;
pub mod flow;
pub mod fragment;
pub mod headers;
pub mod icmp_error;
pub mod outer;
pub mod parse;
pub mod proxy_option;
pub mod rewrite;
