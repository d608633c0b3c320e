//! The packet generator and sink (`heddle perf gen`).
//!
//! A [`Stream`] produces an endless sequence of frames, each ending in a [`Stamp`](stamp::Stamp). A
//! [`Tester`] sends them on one port on schedule, and verifies what arrives on the others. Ports
//! are AF_XDP devices ([`ends`]) or the in-memory ports of a heddle pipeline ([`memory`]).
//!
//! One thread sends and receives, because on two cores a second one would share the core of the
//! system under test. Frames that are verified are sent singly: GSO would offer a higher rate, but
//! in bursts.

mod bench;
pub mod ends;
pub mod flows;
pub mod frame;
pub mod memory;
pub mod pace;
pub mod pktgen;
pub mod replay;
mod shown;
pub mod sink;
pub mod stamp;
pub mod stream;
pub mod tester;
mod trials;

pub use bench::{Bench, BenchError};
pub use ends::{By, Place};
pub use flows::{Flows, Order, Stations};
pub use frame::{Transport, Tunnel};
pub use pace::Rate;
pub use shown::PERCENTILES;
pub use sink::Arrivals;
pub use stream::{Shape, Stream};
pub use tester::{Amount, Plan, Run, Source, Tester};
pub use trials::Trials;
