//! Aliases that keep the Rust paths of earlier releases working. New code does not use them.

#![allow(missing_docs)]

pub(crate) mod gso {
    pub use crate::gso::SegmentationError as CutError;

    #[deprecated]
    pub type Cut = crate::gso::Segmentation;
}

pub(crate) mod igmp {
    pub use crate::igmp::MAX_RECORDS as MOST_RECORDS;
}

pub(crate) mod membership {
    pub use crate::membership::Interest as Wish;

    #[deprecated]
    pub type Heard = crate::membership::ReceivedMessage;
}

pub(crate) mod mld {
    pub use crate::mld::MAX_RECORDS as MOST_RECORDS;
}
