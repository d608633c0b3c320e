//! What an HTTP check needs of a response (RFC 9112), which may still be incomplete.

use httparse::{EMPTY_HEADER, ParserConfig, Status, parse_chunk_size};

/// A response whose status line has arrived.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: u16,
    /// The body as far as it has arrived.
    pub(super) body: Vec<u8>,
    pub(super) is_complete: bool,
}

impl Response {
    /// `None` until the status code has arrived.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<Self>, httparse::Error> {
        let mut headers = vec![EMPTY_HEADER; bytes.split(|byte| *byte == b'\n').count()];
        let mut head = httparse::Response::new(&mut headers);
        let mut parser = ParserConfig::default();
        let progress =
            parser.ignore_invalid_headers_in_responses(true).parse_response(&mut head, bytes);
        // The status decides most checks, whatever follows it.
        let Some(status) = head.code else { return progress.map(|_| None) };
        let Ok(Status::Complete(head_len)) = progress else {
            return Ok(Some(Self { status, ..Self::default() }));
        };
        let field = |name: &str| {
            let header =
                head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
            Some(String::from_utf8_lossy(header.value).to_ascii_lowercase())
        };
        let rest = &bytes[head_len..];
        let (body, is_complete) =
            if field("transfer-encoding").is_some_and(|coding| coding.ends_with("chunked")) {
                join_chunks(rest)
            } else {
                let length = field("content-length").and_then(|length| length.parse().ok());
                (rest.to_vec(), length.is_some_and(|length: usize| rest.len() >= length))
            };
        Ok(Some(Self { status, body, is_complete }))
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
            assert_eq!(Response::parse(response.as_bytes()), Ok(Some(expected)), "{response}");
        }
        assert_eq!(Response::parse(b"HTTP/1.1 2"), Ok(None));
        assert!(Response::parse(b"SSH-2.0-OpenSSH").is_err());
    }
}
