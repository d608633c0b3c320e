//! Values with a unit: `"30s"`, `"64KiB"`, `"1Gbps"`, `"1000pps"`.
//!
//! Each type round-trips through `to_string` and `parse`. A number may have a fraction, and a space
//! before its unit; the value is rounded down to the smallest unit.

mod spelling;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use thiserror::Error;

use spelling::UnitScale;

/// An error in a number with a unit.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BadUnit {
    #[error("`{text}` does not start with a number")]
    NoNumber { text: String },
    #[error("`{text}` has no unit; the units are {units}")]
    NoUnit { text: String, units: &'static str },
    #[error("`{unit}` in `{text}` is not a unit; the units are {units}")]
    UnknownUnit { text: String, unit: String, units: &'static str },
    #[error("`{text}` is ambiguous: it may mean {readings}")]
    Ambiguous { text: String, readings: String },
    #[error(
        "`{text}` has an invalid fraction; write a decimal point, and no fraction of the smallest unit"
    )]
    Fraction { text: String },
    #[error("the parts of `{text}` do not go from larger to smaller units")]
    Order { text: String },
    #[error("`{text}` is too large")]
    TooLarge { text: String },
}

/// A unit's name, and its size in the smallest unit.
type Unit = (&'static str, u64);

/// Units of time, largest first, so that formatting uses the largest unit that divides the value.
const TIME_UNITS: [Unit; 7] = [
    ("d", 86_400_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];
const TIME_UNIT_NAMES: &str = "d, h, m, s, ms, us and ns";

const SIZE_UNITS: [Unit; 9] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
    ("B", 1),
];
const SIZE_UNIT_NAMES: &str = "B, KiB, MiB, GiB, TiB, kB, MB, GB and TB";

const BIT_RATE_UNITS: [Unit; 5] = [
    ("Tbps", 1_000_000_000_000),
    ("Gbps", 1_000_000_000),
    ("Mbps", 1_000_000),
    ("kbps", 1_000),
    ("bps", 1),
];
const BIT_RATE_NAMES: &str = "bps, kbps, Mbps, Gbps and Tbps";

const PACKET_RATE_UNITS: [Unit; 3] = [("Mpps", 1_000_000), ("kpps", 1_000), ("pps", 1)];
const PACKET_RATE_NAMES: &str = "pps, kpps and Mpps";

/// A length of time, to the nanosecond, up to 584 years: `"30s"`, `"2h11m"`, `"500ms"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Interval(u64);

impl Interval {
    /// An interval of whole seconds, saturating at 2^64 nanoseconds.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1_000_000_000))
    }

    /// An interval of whole milliseconds, saturating at 2^64 nanoseconds.
    pub const fn from_millis(milliseconds: u64) -> Self {
        Self(milliseconds.saturating_mul(1_000_000))
    }

    /// Converts to a [`Duration`].
    pub const fn duration(self) -> Duration {
        Duration::from_nanos(self.0)
    }
}

impl FromStr for Interval {
    type Err = BadUnit;

    fn from_str(text: &str) -> Result<Self, BadUnit> {
        let mut total = 0_u64;
        let mut rest = text;
        let mut previous_scale = u64::MAX;
        loop {
            let (value, scale, after) =
                parse_quantity(text, rest, spelling::time_scale, TIME_UNIT_NAMES)?;
            if scale >= previous_scale {
                return Err(BadUnit::Order { text: text.to_owned() });
            }
            total = total.checked_add(value).ok_or_else(|| overflow_error(text))?;
            rest = after;
            previous_scale = scale;
            if rest.is_empty() {
                return Ok(Self(total));
            }
        }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("0s");
        }
        let mut remaining_ns = self.0;
        for (name, scale) in TIME_UNITS {
            if remaining_ns >= scale {
                write!(f, "{}{name}", remaining_ns / scale)?;
                remaining_ns %= scale;
            }
        }
        Ok(())
    }
}

macro_rules! quantity {
    ($(#[$doc:meta])* $name:ident, $accessor:ident, $units:ident, $parse_unit:path, $names:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// The value in its base unit: bytes, bits per second or packets per second.
            pub const fn $accessor(self) -> u64 {
                self.0
            }
        }

        impl FromStr for $name {
            type Err = BadUnit;

            fn from_str(text: &str) -> Result<Self, BadUnit> {
                let (value, _, rest) = parse_quantity(text, text, $parse_unit, $names)?;
                rest.is_empty().then_some(Self(value)).ok_or_else(|| unknown_unit(text, rest, $names))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write_in_largest_unit(self.0, &$units, f)
            }
        }
    };
}

quantity!(
    /// An amount of memory in bytes: `"64KiB"`, `"512MiB"`.
    Size,
    bytes,
    SIZE_UNITS,
    spelling::size_scale,
    SIZE_UNIT_NAMES
);
quantity!(
    /// A rate in bits per second: `"1Gbps"`.
    BitRate,
    bits_per_second,
    BIT_RATE_UNITS,
    spelling::bit_rate_scale,
    BIT_RATE_NAMES
);
quantity!(
    /// A rate in packets per second: `"1000pps"`.
    PacketRate,
    packets_per_second,
    PACKET_RATE_UNITS,
    spelling::packet_rate_scale,
    PACKET_RATE_NAMES
);

/// Parses one number with its unit from the start of `rest`. Returns the value in the smallest
/// unit, the unit's scale and the remaining text.
fn parse_quantity<'t>(
    text: &str,
    rest: &'t str,
    parse_unit: fn(&str) -> Option<UnitScale>,
    names: &'static str,
) -> Result<(u64, u64, &'t str), BadUnit> {
    let split_digits = |rest: &'t str| {
        rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()))
    };
    let (integer, rest) = split_digits(rest);
    if integer.is_empty() {
        return Err(BadUnit::NoNumber { text: text.to_owned() });
    }
    let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
    if rest.starts_with(['.', ',']) {
        return Err(BadUnit::Fraction { text: text.to_owned() });
    }
    let rest = rest.trim_start_matches(' ');
    let (unit, rest) =
        rest.split_at(rest.find(|c: char| c.is_ascii_digit() || c == ' ').unwrap_or(rest.len()));
    if unit.is_empty() {
        return Err(BadUnit::NoUnit { text: text.to_owned(), units: names });
    }
    let scale = match parse_unit(unit).ok_or_else(|| unknown_unit(text, unit, names))? {
        UnitScale::Factor(1) if fraction.contains(|digit| digit != '0') => {
            Err(BadUnit::Fraction { text: text.to_owned() })
        }
        UnitScale::Factor(scale) => Ok(scale),
        UnitScale::Ambiguous(readings) => {
            Err(BadUnit::Ambiguous { text: text.to_owned(), readings })
        }
    }?;
    // Evaluating the fraction from its last digit (Horner's method) gives the exact result, rounded
    // down.
    let scaled_fraction =
        fraction.bytes().rfold(0, |sum, digit| (sum + u64::from(digit - b'0') * scale) / 10);
    let integer = integer.parse::<u64>().ok();
    let value =
        integer.and_then(|integer| integer.checked_mul(scale)?.checked_add(scaled_fraction));
    Ok((value.ok_or_else(|| overflow_error(text))?, scale, rest.trim_start_matches(' ')))
}

fn unknown_unit(text: &str, unit: &str, units: &'static str) -> BadUnit {
    BadUnit::UnknownUnit { text: text.to_owned(), unit: unit.to_owned(), units }
}

fn overflow_error(text: &str) -> BadUnit {
    BadUnit::TooLarge { text: text.to_owned() }
}

/// Formats `value` in the largest unit that gives a whole number.
fn write_in_largest_unit(value: u64, units: &[Unit], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let is_exact_unit = |(_, scale): &&Unit| value != 0 && value.is_multiple_of(*scale);
    let (name, scale) =
        units.iter().find(is_exact_unit).or(units.last()).copied().unwrap_or(("", 1));
    write!(f, "{}{name}", value / scale)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn duration_parts_add_up_and_must_go_from_larger_to_smaller_units() {
        let parse_secs = |text: &str| text.parse::<Interval>().map(|i| i.duration().as_secs());
        assert_eq!(parse_secs("2h11m"), Ok(7_860));
        assert_eq!(parse_secs("300s"), Ok(300));
        assert_eq!("500ms".parse::<Interval>().unwrap().duration(), Duration::from_millis(500));
        assert_eq!("300s".parse::<Interval>().unwrap().to_string(), "5m");
        std::assert_matches!(parse_secs("5m2h"), Err(BadUnit::Order { .. }));
        std::assert_matches!(parse_secs("1h1h"), Err(BadUnit::Order { .. }));
    }

    #[test]
    fn sizes_and_rates_are_formatted_in_the_largest_exact_unit() {
        assert_eq!("512MiB".parse::<Size>(), Ok(Size(512 << 20)));
        assert_eq!(Size(65_536).to_string(), "64KiB");
        assert_eq!(Size(64_000).to_string(), "64kB");
        assert_eq!("1Gbps".parse::<BitRate>().unwrap().bits_per_second(), 1_000_000_000);
        assert_eq!("1000pps".parse::<PacketRate>().unwrap().to_string(), "1kpps");
    }

    #[test]
    fn parses_unit_spellings_of_docker_tc_and_kubernetes() {
        for text in ["512M", "512m", "512mb", "512Mi", "512 MiB", "0.5G", "524288KB"] {
            assert_eq!(text.parse(), Ok(Size(512 << 20)), "{text}");
        }
        assert_eq!("512MB".parse(), Ok(Size(512_000_000)));
        assert_eq!("1.5GiB".parse(), Ok(Size(3 << 29)));
        assert_eq!("0.1KiB".parse(), Ok(Size(102)));
        for text in
            ["10Mbit", "10mbit", "10 Mbps", "10M", "0.01Gbit/s", "10000Kbps", "10Mb/s", "1.25MB/s"]
        {
            assert_eq!(text.parse(), Ok(BitRate(10_000_000)), "{text}");
        }
        assert_eq!("2.5Gbps".parse(), Ok(BitRate(2_500_000_000)));
        assert_eq!("1mibit".parse(), Ok(BitRate(1 << 20)));
        assert_eq!("1.5 Kpps".parse(), Ok(PacketRate(1500)));
        for text in ["1.5min", "90 s", "1m 30s", "90S", "1 minute 30 seconds", "0.025h"] {
            assert_eq!(text.parse(), Ok(Interval::from_secs(90)), "{text}");
        }
    }

    #[test]
    fn malformed_quantities_get_specific_errors() {
        let parse_error = |text: &str| text.parse::<Size>().unwrap_err();
        std::assert_matches!(parse_error(""), BadUnit::NoNumber { .. });
        std::assert_matches!(parse_error("-1B"), BadUnit::NoNumber { .. });
        std::assert_matches!(parse_error("64"), BadUnit::NoUnit { .. });
        std::assert_matches!(parse_error("1,5GiB"), BadUnit::Fraction { .. });
        std::assert_matches!(parse_error("1.5B"), BadUnit::Fraction { .. });
        std::assert_matches!(parse_error("1GiB2"), BadUnit::UnknownUnit { .. });
        std::assert_matches!(parse_error("99999999999TiB"), BadUnit::TooLarge { .. });
        let message = "`1gbps` is ambiguous: it may mean bytes per second, as for tc (`GB/s`), or bits (`Gbit`)";
        assert_eq!("1gbps".parse::<BitRate>().unwrap_err().to_string(), message);
        std::assert_matches!("5M".parse::<Interval>(), Err(BadUnit::Ambiguous { .. }));
        std::assert_matches!("10m".parse::<BitRate>(), Err(BadUnit::UnknownUnit { .. }));
        let max = format!("{}ns", u64::MAX);
        assert!(max.parse::<Interval>().is_ok());
        std::assert_matches!(format!("1s{max}").parse::<Interval>(), Err(BadUnit::TooLarge { .. }));
    }

    proptest! {
        #[test]
        fn quantities_round_trip_through_strings(value: u64) {
            prop_assert_eq!(Interval(value).to_string().parse(), Ok(Interval(value)));
            prop_assert_eq!(Size(value).to_string().parse(), Ok(Size(value)));
            prop_assert_eq!(BitRate(value).to_string().parse(), Ok(BitRate(value)));
            prop_assert_eq!(PacketRate(value).to_string().parse(), Ok(PacketRate(value)));
        }

        #[test]
        fn parsing_arbitrary_text_does_not_panic(text: String) {
            let _ = (text.parse::<Interval>(), text.parse::<Size>(), text.parse::<PacketRate>());
        }
    }
}
