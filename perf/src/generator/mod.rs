//! The packet generator and sink (`heddle perf gen`).
//!
//! A [`Stream`] produces an endless sequence of frames, each ending in a [`Stamp`](stamp::Stamp). A
//! [`Tester`] sends them on one port on schedule, and verifies what arrives on the others. Ports
//! are AF_XDP devices ([`devices`]) or the in-memory ports of a heddle pipeline ([`memory`]).
//!
//! One thread sends and receives, because on two cores a second one would share the core of the
//! system under test. Frames that are verified are sent singly: GSO would offer a higher rate, but
//! in bursts.

mod bench;
pub mod devices;
pub mod flows;
pub mod frame;
pub mod memory;
pub mod pace;
pub mod pktgen;
pub mod replay;
pub mod sink;
pub mod stamp;
pub mod stream;
mod summary;
pub mod tester;
mod trials;

#[doc(hidden)]
pub use crate::released::generator::*;
pub use bench::{Bench, BenchError};
pub use devices::{DeviceRef, SendBackend};
pub use flows::{AddressRange, Flows, Order};
pub use frame::{Transport, Tunnel};
pub use pace::Rate;
pub use sink::Arrivals;
pub use stream::{Stream, StreamSpec};
pub use summary::PERCENTILES;
pub use tester::{Amount, Plan, Run, Source, Tester};
pub use trials::Trials;
