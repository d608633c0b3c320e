//! Which packets a flow for any ports matches. It leaves out those that may be replies of a [return
//! path](crate::nat::return_path), which go to a port below the ephemeral ones.

use dataplane::flows::Fields;

use super::flags::{NEEDS_EPHEMERAL_DESTINATION, NEEDS_EPHEMERAL_PORT};
use crate::stateful::EphemeralPort;
use crate::tables::conntrack::snat::FIRST_EPHEMERAL_PORT;

impl EphemeralPort {
    /// What a flow with these flags requires.
    #[inline(always)]
    pub(super) const fn of_flags(flags: u64) -> Self {
        if flags & NEEDS_EPHEMERAL_PORT == 0 {
            Self::NotRequired
        } else if flags & NEEDS_EPHEMERAL_DESTINATION == 0 {
            Self::Either
        } else {
            Self::Destination
        }
    }

    pub(super) const fn flags(self) -> u64 {
        match self {
            Self::NotRequired => 0,
            Self::Either => NEEDS_EPHEMERAL_PORT,
            Self::Destination => NEEDS_EPHEMERAL_PORT | NEEDS_EPHEMERAL_DESTINATION,
        }
    }

    /// Whether packets with these fields meet the requirement.
    #[inline(always)]
    pub(super) fn is_in(self, fields: &Fields) -> bool {
        let are_ephemeral = || fields.sockets().map(|socket| socket.port() >= FIRST_EPHEMERAL_PORT);
        match self {
            Self::NotRequired => true,
            Self::Either => are_ephemeral().contains(&true),
            Self::Destination => are_ephemeral()[1],
        }
    }
}
