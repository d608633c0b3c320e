//! The ESP stage: IPsec ESP (RFC 4303) around VXLAN's UDP datagram, in transport mode, with or
//! without UDP encapsulation (RFC 3948).
//!
//! On transmit, [`overlay`](crate::overlay) writes the outer headers with a gap, [`wrap`] puts the
//! ESP header there, and [`encrypt`] follows for a small group of packets. On receive, [`open`]
//! decrypts before the packet is parsed. The rest of the pipeline therefore sees one packet format.
//! A decrypted packet is recognised by its ingress port: the peer's, which a cleartext packet gets
//! only after decapsulation.
//!
//! With UDP sockets, bulk TCP stays in one buffer per GSO packet: `seal_batch` and `open_batch` do
//! the same for a batch of datagrams, with the same bytes on the wire.
//!
//! Deviation: padding bytes are not inspected, since the ICV covers them (RFC 4303, 2.4 asks for it
//! where nothing else detects cut-and-paste attacks).
//!
//! Encrypting after a group's headers are written avoids store-forwarding stalls. An encrypted
//! network's packets are never sent or accepted in clear, whichever keys exist. Each worker sends
//! on its own SA; an inbound SA belongs to the worker that decrypts its first packet, and other
//! workers hand its packets over. A sequence number is stored with its key, never in a table that
//! is rebuilt.

mod carrier;
mod open;
mod open_batch;
mod seal;
mod seal_batch;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use open::is_esp;
pub use open::open;
pub(crate) use open_batch::open_batches;
pub use seal::{encrypt, wrap};
pub(crate) use seal_batch::{Segments, seal_batch};
