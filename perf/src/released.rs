//! Aliases that keep the Rust paths of the first release working. Each names the item's current
//! path, which new code should use. `tests/released` lists what has to stay.
#![allow(missing_docs)]

pub(crate) mod document {
    pub use crate::document::MIN_CPU_SHARE as UNDISTURBED;
}

pub(crate) mod generator {
    pub use crate::generator::{DeviceRef as Place, SendBackend as By};

    #[deprecated]
    pub type Shape = crate::generator::StreamSpec;
    #[deprecated]
    pub type Stations = crate::generator::AddressRange;

    pub mod ends {
        pub use crate::generator::devices::{DeviceError as EndError, open};
        pub use crate::generator::{DeviceRef as Place, SendBackend as By};

        #[deprecated]
        pub type Ends = crate::generator::devices::OpenDevices;
    }

    pub(crate) mod flows {
        #[deprecated]
        pub type Stations = crate::generator::AddressRange;
    }

    pub(crate) mod memory {
        #[deprecated]
        pub type Inside = crate::generator::memory::MemoryWorker;
    }

    pub(crate) mod replay {
        pub use crate::generator::replay::MAX_CAPTURE_BYTES as MOST_BYTES;
    }

    pub(crate) mod stream {
        pub use crate::generator::stream::StreamSpecError as BadShape;

        #[deprecated]
        pub type Shape = crate::generator::StreamSpec;
    }

    pub(crate) mod tester {
        #[deprecated]
        pub type Wiring = crate::generator::tester::TesterIo;
    }
}

pub(crate) mod lab {
    #[deprecated]
    pub type Standing = crate::lab::RunningScenario;

    pub mod cancel {
        pub use crate::cancel::{CANCEL_POLL_INTERVAL as LOOK, Cancel};
    }

    pub(crate) mod cpu {
        pub use crate::machine::load_average;
    }

    pub(crate) mod process {
        pub use crate::machine::waited;
    }

    pub mod spread {
        pub use crate::spread::{Repeats, Spread};
    }

    pub(crate) mod overlay {
        pub use crate::lab::overlay::HostKind as By;
    }

    pub(crate) mod traffic {
        pub(crate) mod http {
            pub use crate::lab::traffic::http::HTTP_TIMEOUT as PATIENCE;
        }

        pub(crate) mod multicast {
            pub use crate::lab::traffic::multicast::GroupMember as Station;
        }
    }

    pub(crate) mod underlay {
        pub use crate::lab::underlay::MAX_ROUTED_HOSTS as MOST_ROUTED;

        #[deprecated]
        pub type Wire = crate::lab::underlay::Fabric;
    }
}

pub mod peers {
    pub use crate::lab::peers::{Subject as Peer, Testbed as Site, *};
    pub use crate::machine::Worker;

    #[deprecated]
    pub type Wire = crate::lab::peers::AttachedTester;
}

pub(crate) mod pipeline {
    pub(crate) mod measure {
        #[deprecated]
        pub type Effort = crate::pipeline::measure::SampleCounts;
        #[deprecated]
        pub type Watch = crate::pipeline::measure::CpuShareMeter;
    }

    pub(crate) mod overlay {
        #[deprecated]
        pub type Arriving = crate::pipeline::overlay::PeerEncapsulator;
    }

    pub mod rig {
        pub use crate::pipeline::harness::{SLOTS, Sink, Totals};

        #[deprecated]
        pub type Rig = crate::pipeline::harness::Harness;
        #[deprecated]
        pub type World = crate::pipeline::harness::SharedTables;
    }
}
