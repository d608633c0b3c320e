//! A port's `limits` table: rate limits and storm control.

use std::fmt;

use dataplane::port::limited;
use serde_json::{Map, Value, json};

use crate::document::Node;
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::schema;
use crate::units::{BitRate, PacketRate, Size};

/// How much an endpoint may send and get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// Broadcasts, multicasts and unknown unicasts that it sends, together; `None` is no limit.
    pub storm: Option<PacketRate>,
    /// All that it sends.
    pub egress: Rates,
    /// All that it gets.
    pub ingress: Rates,
}

/// What may pass in one direction; `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rates {
    /// Bits a second, Ethernet headers included.
    pub bits: Option<BitRate>,
    /// Packets a second, as they would be on a wire.
    pub packets: Option<PacketRate>,
    /// What may pass at once after a pause; `None` is a hundredth of a second's, and two super-packets at least.
    pub burst: Option<Size>,
}

/// The default burst is the rate divided by this: 10 ms of traffic.
const BURSTS_PER_SECOND: u64 = 100;
/// Lower bound of the default burst in bytes: two GSO packets.
const MIN_BURST_BYTES: u64 = 2 << 16;
/// Lower bound of the burst in packets.
const MIN_BURST_PACKETS: u64 = 64;

/// One rate of a list.
enum Rate {
    Bits(BitRate),
    Packets(PacketRate),
}

impl Limits {
    /// Reads the key `limits` of a port.
    pub(crate) fn read(port: &mut Fields<'_>) -> Self {
        let Some(mut fields) = port.table("limits", &schema::LIMITS) else {
            return Self::default();
        };
        let both = Rates::read(&mut fields);
        let mut one = |key| match fields.table(key, &schema::RATES) {
            Some(mut own) => Rates::read(&mut own).or(both),
            None => both,
        };
        let (egress, ingress) = (one("egress"), one("ingress"));
        Self { storm: fields.optional("storm", storm), egress, ingress }
    }

    /// As the API takes it; `None` where there is nothing to say.
    pub fn to_json(self) -> Option<Value> {
        let storm = self.storm.map(|storm| ("storm", json!(storm.to_string())));
        let (egress, ingress) = (self.egress.to_json(), self.ingress.to_json());
        let ways = [("egress", egress), ("ingress", ingress)];
        let ways = ways.into_iter().filter_map(|(key, rates)| Some((key, rates?)));
        let keys: Map<_, _> =
            storm.into_iter().chain(ways).map(|(k, v)| (k.to_owned(), v)).collect();
        (!keys.is_empty()).then_some(Value::Object(keys))
    }
}

impl Rates {
    fn read(fields: &mut Fields<'_>) -> Self {
        let mut rates = Self { burst: fields.optional("burst", burst), ..Self::default() };
        for (path, rate) in fields.list("rate", rate) {
            let twice = match rate {
                Rate::Bits(rate) => rates.bits.replace(rate).map(|rate| rate.to_string()),
                Rate::Packets(rate) => rates.packets.replace(rate).map(|rate| rate.to_string()),
            };
            if let Some(other) = twice {
                let expected = format!("one rate of each kind; {other} is already set");
                fields.problem(Problem::new(Kind::Conflict, path, "a second one", expected, ""));
            }
        }
        rates
    }

    /// These, and others where nothing is said.
    fn or(self, others: Self) -> Self {
        Self {
            bits: self.bits.or(others.bits),
            packets: self.packets.or(others.packets),
            burst: self.burst.or(others.burst),
        }
    }

    /// Whether there is a limit at all.
    pub fn is_some(self) -> bool {
        self.bits.is_some() || self.packets.is_some()
    }

    fn to_json(self) -> Option<Value> {
        let bits = self.bits.map(|rate| rate.to_string());
        let packets = self.packets.map(|rate| rate.to_string());
        let rates: Vec<_> = bits.into_iter().chain(packets).collect();
        let burst = self.burst.map(|burst| json!({ "rate": rates, "burst": burst.to_string() }));
        (!rates.is_empty()).then(|| burst.unwrap_or_else(|| json!({ "rate": rates })))
    }

    /// As the data plane knows them.
    pub fn in_bytes(self) -> limited::Rates {
        let Self { bits, packets, burst } = self;
        let bytes = bits.map_or(0, |rate| (rate.0 / 8).max(1));
        let packets = packets.map_or(0, |rate| rate.0);
        let burst = burst.map_or((bytes / BURSTS_PER_SECOND).max(MIN_BURST_BYTES), |burst| burst.0);
        limited::Rates {
            bytes: limited::Rate { per_second: bytes, burst },
            packets: limited::Rate {
                per_second: packets,
                burst: (packets / BURSTS_PER_SECOND).max(MIN_BURST_PACKETS),
            },
        }
    }
}

/// `1Gbps and 100kpps`.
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

/// What a sentence about the endpoint says of it; nothing without limits.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(storm) = self.storm {
            write!(f, ", storm control at {storm}")?;
        }
        for (what, rates) in [("sends", self.egress), ("receives", self.ingress)] {
            if rates.is_some() {
                write!(f, ", {what} at most {rates}")?;
            }
        }
        Ok(())
    }
}

fn rate(node: &Node) -> Result<Rate, Mismatch> {
    let expected = "a rate such as \"1Gbps\" or \"100kpps\"";
    let bits: Result<BitRate, _> = values::parsed(expected)(node);
    let rate = match bits {
        Ok(bits) => Rate::Bits(bits),
        Err(mismatch) => {
            let packets = values::parsed(expected)(node);
            Rate::Packets(packets.map_err(|_: Mismatch| mismatch)?)
        }
    };
    let least = match rate {
        Rate::Bits(rate) => rate.0 >= MIN_BIT_RATE,
        Rate::Packets(rate) => rate.0 > 0,
    };
    least.then_some(rate).ok_or_else(|| Mismatch::value("a rate of at least 8kbps or 1pps", ""))
}

/// Minimum rate in bits per second. Below it, a single packet would take seconds.
const MIN_BIT_RATE: u64 = 8_000;

fn burst(node: &Node) -> Result<Size, Mismatch> {
    let burst: Size = values::parsed("a size such as \"1MiB\"")(node)?;
    let fits = (1..=u64::from(u32::MAX)).contains(&burst.0);
    fits.then_some(burst).ok_or_else(|| Mismatch::value("a size from 1B to 4294967295B", ""))
}

fn storm(node: &Node) -> Result<PacketRate, Mismatch> {
    let rate: PacketRate = values::parsed("a rate such as \"1000pps\"")(node)?;
    let fits = (1..=u64::from(u32::MAX)).contains(&rate.0);
    fits.then_some(rate).ok_or_else(|| Mismatch::value("a rate from 1pps to 4294967295pps", ""))
}
