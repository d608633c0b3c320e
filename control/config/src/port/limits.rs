//! A port's `limits` table: rate limits and storm control.

use std::fmt;

use dataplane::port::limited;
use serde_json::Value;

use crate::document::values::{self, SIZE, ValueError};
use crate::document::{Fields, Format, Key, Node, Table, keys, list, table};
use crate::schema::shape::Shape;
use crate::text;
use crate::units::{BitRate, PacketRate, Size};

/// An endpoint's rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// The combined limit on sent broadcast, multicast and unknown unicast packets.
    pub storm: Option<PacketRate>,
    /// The limits on packets that the endpoint sends.
    pub egress: Rates,
    /// The limits on packets that the endpoint receives.
    pub ingress: Rates,
}

/// The limits of one direction; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rates {
    /// Bits per second, including Ethernet headers.
    pub bits: Option<BitRate>,
    /// Packets per second, counted after segmentation.
    pub packets: Option<PacketRate>,
    /// The token bucket size; `None` is 10 ms of traffic, and at least two GSO packets.
    pub burst: Option<Size>,
}

/// The default burst is the per-second rate divided by this, which is 10 ms of traffic.
const BURSTS_PER_SECOND: u64 = 100;
/// Lower bound of the default burst in bytes: two GSO packets.
const MIN_BURST_BYTES: u64 = 2 << 16;
const MIN_BURST_PACKETS: u64 = 64;

/// The minimum rate limit in bits per second. At a lower rate, one packet would take seconds to
/// pass.
const MIN_BIT_RATE: u64 = 8_000;

pub(crate) enum Rate {
    Bits(BitRate),
    Packets(PacketRate),
}

keys! {
    pub(super) const LIMITS: "limits";
    struct LimitsKeys for limits: Limits;

    /// Rate limit for each direction, in bits per second, packets per second or both. Excess
    /// packets are queued, and dropped if the delay would be long.
    rate: Rate = list(&RATE_FORMAT);
    /// Burst size. Defaults to 10ms of traffic at the rate limit, and at least 128KiB.
    burst: Size = BURST_FORMAT;
    /// Storm control: combined limit on the broadcast, multicast and unknown unicast packets that
    /// the endpoint sends. Defaults to 50000pps in overlays and to no limit elsewhere.
    storm: PacketRate = STORM_FORMAT, json: text::opt_string(limits.storm);
    /// Overrides `rate` and `burst` for packets that the endpoint sends.
    egress: Table = table(&RATES), json: limits.egress.to_json();
    /// Overrides `rate` and `burst` for packets that the endpoint receives.
    ingress: Table = table(&RATES), json: limits.ingress.to_json();
}

keys! {
    const RATES: "egress and ingress";
    struct RatesKeys for rates: Rates;

    /// Rate limit in bits per second, packets per second or both.
    rate: Rate = list(&RATE_FORMAT),
        json: [text::strings(rates.bits), text::strings(rates.packets)].concat();
    /// Burst size.
    burst: Size = BURST_FORMAT, json: text::opt_string(rates.burst);
}

const RATE_FORMAT: Format<Rate> = Format::new(
    Shape::text(
        "a rate in bits or packets per second",
        "1Gbps",
        "^[0-9]+(\\.[0-9]*)? *[A-Za-z/]+ *$",
    ),
    parse_rate,
);

const BURST_FORMAT: Format<Size> = Format::new(SIZE, |node| {
    let range = Size(1)..=Size(u32::MAX.into());
    let limits = "a size from 1B to 4294967295B";
    values::parse_in_range(node, "a size such as \"1MiB\"", range, limits)
});

const STORM_FORMAT: Format<PacketRate> = Format::new(
    Shape::text(
        "a rate in packets per second",
        "1000pps",
        "^[0-9]+(\\.[0-9]*)? *[kKmM]?[pP]{2}[sS] *$",
    ),
    |node| {
        let range = PacketRate(1)..=PacketRate(u32::MAX.into());
        let range_text = "a rate from 1pps to 4294967295pps";
        values::parse_in_range(node, "a rate such as \"1000pps\"", range, range_text)
    },
);

impl Limits {
    pub(super) fn read(fields: &mut Fields<'_>) -> Self {
        let default_rates = Rates::read(fields, LimitsKeys::rate, LimitsKeys::burst);
        let [egress, ingress] = [LimitsKeys::egress, LimitsKeys::ingress].map(|key| {
            let rates =
                fields.table(key, |table| Rates::read(table, RatesKeys::rate, RatesKeys::burst));
            rates.unwrap_or_default().with_fallback(default_rates)
        });
        Self { storm: fields.explicit(LimitsKeys::storm), egress, ingress }
    }

    /// Serializes the `limits` table for an API body; `None` if there are no limits.
    pub fn to_json(self) -> Option<Value> {
        let has_limit = self.storm.is_some() || self.egress.is_some() || self.ingress.is_some();
        has_limit.then(|| LimitsKeys::to_json(&self))
    }
}

impl Rates {
    fn read(fields: &mut Fields<'_>, rate: Key<Rate>, burst: Key<Size>) -> Self {
        let mut rates = Self { burst: fields.explicit(burst), ..Self::default() };
        for (path, rate) in fields.list_with_paths(rate) {
            let earlier_rate = match rate {
                Rate::Bits(rate) => text::opt_string(rates.bits.replace(rate)),
                Rate::Packets(rate) => text::opt_string(rates.packets.replace(rate)),
            };
            if let Some(earlier_rate) = earlier_rate {
                let expected = format!("one rate of each kind; {earlier_rate} is already set");
                fields.conflict_at(path, "a second one", &expected);
            }
        }
        rates
    }

    fn with_fallback(self, fallback: Self) -> Self {
        Self {
            bits: self.bits.or(fallback.bits),
            packets: self.packets.or(fallback.packets),
            burst: self.burst.or(fallback.burst),
        }
    }

    /// Whether a rate is set.
    pub fn is_some(self) -> bool {
        self.bits.is_some() || self.packets.is_some()
    }

    fn to_json(self) -> Option<Value> {
        self.is_some().then(|| RatesKeys::to_json(&self))
    }

    /// Converts to the data plane's token bucket parameters.
    pub fn in_bytes(self) -> limited::Rates {
        let Self { bits, packets, burst } = self;
        let byte_rate = bits.map_or(0, |rate| (rate.0 / 8).max(1));
        let packets = packets.map_or(0, |rate| rate.0);
        let burst =
            burst.map_or((byte_rate / BURSTS_PER_SECOND).max(MIN_BURST_BYTES), |burst| burst.0);
        limited::Rates {
            bytes: limited::Rate { per_second: byte_rate, burst },
            packets: limited::Rate {
                per_second: packets,
                burst: (packets / BURSTS_PER_SECOND).max(MIN_BURST_PACKETS),
            },
        }
    }
}

/// Formats as `1Gbps and 100kpps`.
impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.bits, self.packets) {
            (Some(bits), Some(packets)) => write!(f, "{bits} and {packets}"),
            (Some(bits), None) => bits.fmt(f),
            (None, Some(packets)) => packets.fmt(f),
            (None, None) => f.write_str("any rate"),
        }
    }
}

/// Formats the limits as a suffix such as `, sends at most 1Gbps`; empty if there are none.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(storm) = self.storm {
            write!(f, ", storm control at {storm}")?;
        }
        for (verb, rates) in [("sends", self.egress), ("receives", self.ingress)] {
            if rates.is_some() {
                write!(f, ", {verb} at most {rates}")?;
            }
        }
        Ok(())
    }
}

fn parse_rate(node: &Node) -> Result<Rate, ValueError> {
    let expected = "a rate such as \"1Gbps\" or \"100kpps\"";
    let rate = values::parse(node, expected).map(Rate::Bits).or_else(|mismatch| {
        values::parse(node, expected).map(Rate::Packets).map_err(|_| mismatch)
    })?;
    match rate {
        Rate::Bits(BitRate(MIN_BIT_RATE..)) | Rate::Packets(PacketRate(1..)) => Ok(rate),
        _ => Err(ValueError::bad_value("a rate of at least 8kbps or 1pps", "")),
    }
}
