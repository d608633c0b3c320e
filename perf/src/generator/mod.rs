//! The packet generator and sink (`heddle gen`).
//!
//! A [`Stream`] produces an endless sequence of frames, each ending in a [`Stamp`](stamp::Stamp). A
//! [`Tester`] sends them on one port on schedule, and verifies what arrives on the others. Ports
//! are AF_XDP devices ([`devices`]) or the in-memory ports of a heddle pipeline ([`memory`]).
//!
//! Each core both sends and receives, because on two cores a second thread would share the core of
//! the system under test.
//!
//! | modules | job |
//! |---|---|
//! | `flows`, `frame`, `stamp`, `stream`, `replay`, `pace` | what is sent, and when |
//! | `dialogue`, `client`, `mirror` | answers to the frames that arrive, and TCP connections |
//! | `sink`, `window`, `integrity`, `fingerprint` | what an arriving frame is |
//! | `sender`, `sent_buffers`, `worker`, `tester` | one direction on one core, one core, all cores |
//! | `card`, `card_mode`, `devices`, `memory` | ports |
//! | `discovery`, `neighbors`, `setup`, `path`, `diagnosis`, `reflector` | the device under test and the far end |
//! | `bench`, `outcome`, `summary`, `live`, `units` | trials and their results |

mod bench;
mod card;
mod card_mode;
mod client;
pub mod devices;
mod diagnosis;
mod dialogue;
mod discovery;
mod fingerprint;
pub mod flows;
pub mod frame;
mod integrity;
mod live;
pub mod memory;
mod mirror;
mod neighbors;
mod outcome;
pub mod pace;
mod path;
pub mod pktgen;
mod queue_growth;
pub mod reflector;
pub mod replay;
mod sender;
mod sent_buffers;
mod setup;
pub mod sink;
pub mod stamp;
pub mod stream;
mod summary;
pub mod tester;
mod trials;
pub(crate) mod units;
mod window;
mod worker;

pub use bench::{Bench, BenchError};
pub use devices::{DeviceRef, SendBackend};
pub use flows::{AddressRange, Flows, Order};
pub use frame::{Transport, Tunnel};
pub use live::LiveRates;
pub use neighbors::resolve;
pub use outcome::{Connections, Outcome};
pub use pace::Rate;
pub use setup::{Setup, SetupError, SetupWarning};
pub use sink::Arrivals;
pub use stamp::ANSWER_RUN;
pub use stream::{Stream, StreamSpec};
pub use summary::PERCENTILES;
pub use tester::{Amount, Plan, Run, Source, Tester, Timeouts};
pub use trials::Trials;
