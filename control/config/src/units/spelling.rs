//! The spellings of units in heddle, Docker, tc and Kubernetes.

pub(super) enum UnitScale {
    /// The unit's size in base units (nanoseconds, bytes, bits or packets).
    Factor(u64),
    /// Tools disagree on the unit's meaning. The string describes both meanings for the error
    /// message.
    Ambiguous(String),
}

pub(super) fn time_scale(unit: &str) -> Option<UnitScale> {
    const SECOND_NS: u64 = 1_000_000_000;
    if unit == "M" {
        return Some(UnitScale::Ambiguous("minutes (`min`) or months".to_owned()));
    }
    Some(UnitScale::Factor(match &*unit.to_lowercase() {
        "d" | "day" | "days" => 86_400 * SECOND_NS,
        "h" | "hr" | "hour" | "hours" => 3_600 * SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "ms" | "msec" => 1_000_000,
        "us" | "µs" | "usec" => 1_000,
        "ns" | "nsec" => 1,
        _ => return None,
    }))
}

/// Parses a size unit. Exact SI spellings are powers of 1,000; all others are powers of 1,024, as
/// for Docker and tc.
pub(super) fn size_scale(unit: &str) -> Option<UnitScale> {
    let (power, rest) = split_prefix(unit);
    let base: u64 = if matches!(unit, "kB" | "MB" | "GB" | "TB") { 1000 } else { 1024 };
    let suffix = rest.to_ascii_lowercase();
    let is_size_unit = suffix == "b" || power > 0 && matches!(&*suffix, "" | "i" | "ib");
    is_size_unit.then(|| UnitScale::Factor(base.pow(power)))
}

pub(super) fn bit_rate_scale(unit: &str) -> Option<UnitScale> {
    let (power, rest) = split_prefix(unit);
    if matches!(unit, "mbps" | "gbps" | "tbps") || rest == "BPS" {
        let prefix = ["", "k", "M", "G", "T"].get(power as usize)?;
        return Some(UnitScale::Ambiguous(format!(
            "bytes per second, as for tc (`{prefix}B/s`), or bits (`{prefix}bit`)"
        )));
    }
    let binary_suffix = rest.strip_prefix(['i', 'I']).filter(|_| power > 0);
    let (base, rest): (u64, _) = binary_suffix.map_or((1000, rest), |rest| (1024, rest));
    let bits_per_unit = match rest {
        "Bps" | "B/s" => 8,
        "bps" | "b/s" => 1,
        // A bare prefix such as `10M` means bits per second, as in Kubernetes' bandwidth
        // annotations.
        "" if unit == "k" || unit.starts_with(char::is_uppercase) => 1,
        _ if matches!(&*rest.to_ascii_lowercase(), "bit" | "bit/s" | "bits/s") => 1,
        _ => return None,
    };
    Some(UnitScale::Factor(bits_per_unit * base.pow(power)))
}

pub(super) fn packet_rate_scale(unit: &str) -> Option<UnitScale> {
    let (power, rest) = split_prefix(unit);
    (power <= 2 && rest.eq_ignore_ascii_case("pps")).then(|| UnitScale::Factor(1000_u64.pow(power)))
}

/// Splits off a leading k, M, G or T in either case, and returns its exponent (1 to 4, or 0).
fn split_prefix(unit: &str) -> (u32, &str) {
    let mut prefixes = (1..).zip([['k', 'K'], ['m', 'M'], ['g', 'G'], ['t', 'T']]);
    prefixes
        .find_map(|(power, letters)| Some((power, unit.strip_prefix(letters)?)))
        .unwrap_or((0, unit))
}
