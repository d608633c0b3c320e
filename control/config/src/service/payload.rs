//! The request and the expected reply of a health check.

use crate::document::Format;
use crate::document::values::parse_string;
use crate::schema::shape::Shape;

/// A request has to fit one datagram.
const MAX_BYTES: usize = 1024;

/// Bytes that a health check sends or expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// Text, which may be anywhere in a reply.
    Text(String),
    /// Hexadecimal digits with optional spaces, with which a reply must begin. `x` is any digit.
    Hex(String),
}

pub(super) const TEXT: Format<Payload> =
    Format::new(Shape::text("text", "PONG", "^[\\s\\S]{1,1024}$"), |node| {
        let is_valid = |text: &str| (1..=MAX_BYTES).contains(&text.len());
        parse_string(node, "text of 1 to 1024 bytes", "", is_valid).map(Payload::Text)
    });

pub(super) const HEX: Format<Payload> = Format::new(
    Shape::text("hexadecimal digits", "12 34 ab", "^ *([0-9A-Fa-f] *[0-9A-Fa-f] *)+$"),
    |node| {
        let expected = "1 to 1024 bytes as pairs of hexadecimal digits, such as \"12 34 ab\"";
        let is_valid = |text: &str| is_pattern(text) && !text.contains(['x', 'X']);
        parse_string(node, expected, "", is_valid).map(Payload::Hex)
    },
);

pub(super) const HEX_PATTERN: Format<Payload> = Format::new(
    Shape::text("hexadecimal digits, or x", "12 34 x0", "^ *([0-9A-Fa-fXx] *[0-9A-Fa-fXx] *)+$"),
    |node| {
        let expected = "1 to 1024 bytes as pairs of hexadecimal digits or x, such as \"12 34 x0\"";
        parse_string(node, expected, "", is_pattern).map(Payload::Hex)
    },
);

fn is_pattern(text: &str) -> bool {
    let count = digits(text).count();
    text.chars().all(|digit| digit.is_ascii_hexdigit() || matches!(digit, ' ' | 'x' | 'X'))
        && count.is_multiple_of(2)
        && (1..=MAX_BYTES).contains(&(count / 2))
}

/// The values of the digits, with `None` for any digit.
fn digits(text: &str) -> impl Iterator<Item = Option<u8>> {
    let digits = text.chars().filter(|digit| *digit != ' ');
    digits.map(|digit| u8::try_from(digit.to_digit(16)?).ok())
}

impl Payload {
    /// The bytes to send.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Text(text) => text.as_bytes().to_vec(),
            Self::Hex(text) => {
                let digits = Vec::from_iter(digits(text).map(Option::unwrap_or_default));
                digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect()
            }
        }
    }

    /// Whether a reply has these bytes; `None` if that depends on the rest of the reply.
    pub fn is_in(&self, reply: &[u8]) -> Option<bool> {
        match self {
            Self::Text(text) => {
                reply.windows(text.len().max(1)).any(|part| part == text.as_bytes()).then_some(true)
            }
            Self::Hex(text) => {
                let mut received = reply.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
                for expected in digits(text) {
                    let digit = received.next()?;
                    if expected.is_some_and(|expected| expected != digit) {
                        return Some(false);
                    }
                }
                Some(true)
            }
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(super) fn hex(&self) -> Option<&str> {
        if let Self::Hex(text) = self { Some(text) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_matches_anywhere_and_digits_at_the_start() {
        let text = Payload::Text("PONG".into());
        assert_eq!([&b"+PONG\r\n"[..], b"+PO"].map(|reply| text.is_in(reply)), [Some(true), None]);
        let pattern = Payload::Hex("12 3x".into());
        let replies = [&[0x12, 0x3f, 9][..], &[0x12], &[0x12, 0x4f], &[0, 0x12, 0x30]];
        let expected = [Some(true), None, Some(false), Some(false)];
        assert_eq!(replies.map(|reply| pattern.is_in(reply)), expected);
        assert_eq!(Payload::Hex(" 0a fF".into()).to_bytes(), [10, 255]);
    }
}
