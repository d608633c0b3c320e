//! Percent-encoding and decoding of URL query strings.

use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::response::ApiResponse;

/// The bytes to percent-encode: all but the unreserved characters of RFC 3986, 2.3.
const ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes a query value (RFC 3986, 2.1).
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPE_SET).to_string()
}

/// The decoded value of `key`, with `+` as a space; `None` if it is absent, malformed or not UTF-8.
pub(crate) fn param(query: Option<&str>, key: &str) -> Option<String> {
    let mut pairs = query?.split('&').filter_map(|pair| pair.split_once('='));
    let text = pairs.find(|(name, _)| *name == key)?.1.replace('+', " ");
    // Reject malformed percent escapes here, because the decoder would pass them through unchanged.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    Some(percent_decode_str(&text).decode_utf8().ok()?.into_owned())
}

/// Parses the value of `key` as a number; `None` if the key is absent. A value that is not a number
/// gives status 400.
pub(crate) fn parse_number<T: FromStr>(
    query: Option<&str>,
    key: &str,
) -> Result<Option<T>, ApiResponse> {
    let parse_error = |text| ApiResponse::bad_request(format!("{key}={text:?}: expected a number"));
    param(query, key).map(|text| text.parse().map_err(|_| parse_error(text))).transpose()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn query_values_are_decoded_and_malformed_escapes_rejected() {
        let query = Some("filter=port%20a+and%2bb&count=7&bad=%G0&cut=%4");
        assert_eq!(param(query, "filter").as_deref(), Some("port a and+b"));
        assert_eq!(param(query, "count").as_deref(), Some("7"));
        assert_eq!((param(query, "bad"), param(query, "cut")), (None, None));
        assert_eq!((param(query, "ount"), param(None, "count")), (None, None));
    }

    proptest! {
        #[test]
        fn encoding_round_trips(text in ".*") {
            let query = format!("a=1&text={}&z=2", encode(&text));
            prop_assert_eq!(param(Some(&query), "text"), Some(text));
        }

        #[test]
        fn decoding_arbitrary_queries_does_not_panic(query in ".*", key in ".*") {
            let _ = param(Some(&query), &key);
        }
    }
}
