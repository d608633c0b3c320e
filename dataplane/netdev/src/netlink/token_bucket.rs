//! Reads the settings of a `tbf` qdisc (`linux/pkt_sched.h`).

use netlink_packet_core::{EmitWriter, Nla};
use netlink_packet_route::RouteNetlinkMessage::{GetQdisc, NewQdisc};
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use super::raw::Attributes;
use super::{Context, Error, Link, Netlink};

const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
/// The offsets of `rate.rate` and `limit` in `struct tc_tbf_qopt`.
const RATE_OFFSET: usize = 8;
const LIMIT_OFFSET: usize = 24;

/// The settings of a `tbf` qdisc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenBucket {
    /// The rate.
    pub bytes_per_second: u64,
    /// The bytes that may wait for tokens.
    pub limit: u32,
}

impl Netlink {
    /// The device's root qdisc, if it is a `tbf`.
    pub fn token_bucket(&mut self, link: &Link) -> Result<Option<TokenBucket>, Error> {
        if link.discipline.as_deref() != Some("tbf") {
            return Ok(None);
        }
        let context = Context { operation: "read the qdisc of", device: &link.name };
        for message in self.dump(context, &GetQdisc(TcMessage::default()))? {
            let NewQdisc(qdisc) = message else { continue };
            if qdisc.header.index == link.index.cast_signed()
                && qdisc.header.parent == TcHandle::ROOT
            {
                return Ok(qdisc.attributes.iter().find_map(parse_options));
            }
        }
        Ok(None)
    }
}

fn parse_options(attribute: &TcAttribute) -> Option<TokenBucket> {
    // The library leaves the options of a kind that it does not know undecoded.
    let options = Some(attribute).filter(|attribute| attribute.kind() == libc::TCA_OPTIONS)?;
    let mut bytes = Vec::new();
    options.emit_value(&mut EmitWriter::new(&mut bytes)).ok()?;
    let parameters = Attributes(&bytes).bytes(TCA_TBF_PARMS)?;
    let field = |offset: usize| Some(u32::from_ne_bytes(*parameters.get(offset..)?.first_chunk()?));
    let large_rate = Attributes(&bytes).host_order_number(TCA_TBF_RATE64);
    Some(TokenBucket {
        bytes_per_second: large_rate.unwrap_or(field(RATE_OFFSET)?.into()),
        limit: field(LIMIT_OFFSET)?,
    })
}
