//! What an HTTP check needs of a response (RFC 9112), which may still be incomplete.

use httparse::{EMPTY_HEADER, Header, ParserConfig, Status, parse_chunk_size};

/// A response whose status line has arrived.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: u16,
    /// The body as far as it has arrived.
    pub(super) body: Vec<u8>,
    pub(super) is_complete: bool,
}

impl Response {
    /// `None` until the status code has arrived. Interim responses (RFC 9110, 15.2) are skipped,
    /// unless their status `is_accepted`.
    pub(super) fn parse(
        mut bytes: &[u8],
        is_accepted: impl Fn(u16) -> bool,
    ) -> Result<Option<Self>, httparse::Error> {
        let mut headers = vec![EMPTY_HEADER; bytes.split(|byte| *byte == b'\n').count()];
        let mut parser = ParserConfig::default();
        parser.ignore_invalid_headers_in_responses(true);
        loop {
            let mut head = httparse::Response::new(&mut headers);
            let progress = parser.parse_response(&mut head, bytes);
            // No HTTP follows a 101 (Switching Protocols).
            let is_final = |status: &u16| !matches!(status, 100 | 102..200) || is_accepted(*status);
            match (head.code.filter(is_final), progress) {
                (None, Ok(Status::Complete(head_len))) => bytes = &bytes[head_len..],
                (None, _) => return progress.map(|_| None),
                (Some(status), Ok(Status::Complete(head_len))) => {
                    return Ok(Some(Self::with_body(status, head.headers, &bytes[head_len..])));
                }
                // The status decides most checks, whatever follows it.
                (Some(status), _) => return Ok(Some(Self { status, ..Self::default() })),
            }
        }
    }

    fn with_body(status: u16, headers: &[Header<'_>], rest: &[u8]) -> Self {
        let field = |name: &str| {
            let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
            Some(String::from_utf8_lossy(header.value).to_ascii_lowercase())
        };
        let (body, is_complete) =
            if field("transfer-encoding").is_some_and(|coding| coding.ends_with("chunked")) {
                join_chunks(rest)
            } else {
                let length = field("content-length").and_then(|length| length.parse().ok());
                (rest.to_vec(), length.is_some_and(|length: usize| rest.len() >= length))
            };
        Self { status, body, is_complete }
    }
}

fn join_chunks(mut rest: &[u8]) -> (Vec<u8>, bool) {
    let mut body = Vec::new();
    loop {
        let (start, size) = match parse_chunk_size(rest) {
            Ok(Status::Partial) => return (body, false),
            Ok(Status::Complete((_, 0))) | Err(_) => return (body, true),
            Ok(Status::Complete((start, size))) => (start, size.try_into().unwrap_or(usize::MAX)),
        };
        let tail = &rest[start..];
        body.extend_from_slice(&tail[..size.min(tail.len())]);
        rest = tail.get(size.saturating_add(2)..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_read_in_each_framing() {
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a\r\nre\r\n3\r\nady\r\n0\r\n";
        for (response, expected) in [
            (chunked, ("ready", true)),
            (&chunked[..chunked.len() - 7], ("rea", false)),
            ("HTTP/1.1 200 OK\r\ncontent-length:2\r\n\r\nok", ("ok", true)),
            ("HTTP/1.0 200\nbad header\n\nok", ("ok", false)),
            ("HTTP/1.1 200 OK\r\nServer: ok\r\n", ("", false)),
        ] {
            let expected =
                Response { status: 200, body: expected.0.into(), is_complete: expected.1 };
            assert_eq!(parse(response), Ok(Some(expected)), "{response}");
        }
        assert_eq!(parse("HTTP/1.1 2"), Ok(None));
        assert!(parse("SSH-2.0-OpenSSH").is_err());
    }

    #[test]
    fn interim_responses_are_skipped_unless_they_are_accepted() {
        let interim = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
        for length in 0..=interim.len() {
            assert_eq!(parse(&interim[..length]), Ok(None), "{length}");
        }
        let response = format!("{interim}HTTP/1.1 503 Later\r\nContent-Length: 2\r\n\r\nno");
        let expected = Response { status: 503, body: "no".into(), is_complete: true };
        assert_eq!(parse(&response), Ok(Some(expected)));
        let accepted = Response::parse(response.as_bytes(), |status| status == 103);
        assert_eq!(accepted.unwrap().unwrap().status, 103);
        assert_eq!(parse("HTTP/1.1 101 Switching\r\n\r\n").unwrap().unwrap().status, 101);
    }

    fn parse(response: &str) -> Result<Option<Response>, httparse::Error> {
        Response::parse(response.as_bytes(), |_| false)
    }
}
