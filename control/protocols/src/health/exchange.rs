//! The request and the reply of one check over TCP. A state machine without I/O.

use std::io::{Read, Write};

use config::Check;
use config::service::Payload;
use rustls::ClientConnection;

use super::{CheckFailure, CheckSpec, Failure, http, tls};

/// How much of a reply is searched.
const MAX_REPLY_BYTES: usize = 16 << 10;

pub(crate) struct Exchange {
    /// The bytes that are still to be sent.
    pub(crate) output: Vec<u8>,
    tls: Option<Box<ClientConnection>>,
    reply: Vec<u8>,
    tls_error: Option<rustls::Error>,
}

impl Exchange {
    pub(crate) fn new(CheckSpec { target, .. }: &CheckSpec) -> Self {
        let rule = &target.rule;
        let request = match &rule.path {
            Some(path) => {
                let host = rule.host.clone().unwrap_or_else(|| target.at.to_string());
                format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").into()
            }
            None => rule.request.as_ref().map(Payload::to_bytes).unwrap_or_default(),
        };
        let mut exchange = Self { output: request, tls: None, reply: Vec::new(), tls_error: None };
        if rule.check == Check::Https {
            let request = std::mem::take(&mut exchange.output);
            match tls::connect(rule.host.as_deref(), target.at.ip()) {
                Ok(connection) => {
                    let connection = exchange.tls.insert(Box::new(connection));
                    // rustls keeps up to 64 KiB until the handshake has ended.
                    let _ = connection.writer().write_all(&request);
                    exchange.receive(&[]);
                }
                Err(error) => exchange.tls_error = Some(error),
            }
        }
        exchange
    }

    /// Takes bytes from the backend.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) {
        let Some(connection) = &mut self.tls else { return self.reply.extend_from_slice(bytes) };
        while !bytes.is_empty() && matches!(connection.read_tls(&mut bytes), Ok(1..)) {
            if let Err(error) = connection.process_new_packets() {
                self.tls_error = Some(error);
                return;
            }
            // This ends with an error while more may follow.
            let _ = connection.reader().read_to_end(&mut self.reply);
        }
        while connection.wants_write() && connection.write_tls(&mut self.output).is_ok() {}
    }

    /// The result, once it is known. `has_ended` says that the backend sends nothing more.
    pub(crate) fn outcome(&self, spec: &CheckSpec, has_ended: bool) -> Option<Result<(), Failure>> {
        if let Some(error) = &self.tls_error {
            return Some(Err((CheckFailure::NotHttp, Some(format!("TLS: {error}")))));
        }
        let has_ended = has_ended || self.reply.len() >= MAX_REPLY_BYTES;
        let closed = || has_ended.then_some(Err((CheckFailure::Closed, None)));
        let expected = spec.target.rule.reply.as_ref();
        if !matches!(spec.target.rule.check, Check::Http | Check::Https) {
            return match expected {
                None => self.output.is_empty().then_some(Ok(())).or_else(closed),
                Some(_) if self.reply.is_empty() => closed(),
                Some(expected) => compare(expected, &self.reply, has_ended),
            };
        }
        let is_accepted = |status| spec.target.rule.accepts_status(status);
        let response = match http::Response::parse(&self.reply, is_accepted) {
            Ok(Some(response)) => response,
            Ok(None) => return closed(),
            Err(_) => return Some(Err((CheckFailure::NotHttp, None))),
        };
        if !is_accepted(response.status) {
            return Some(Err((CheckFailure::Status(response.status), None)));
        }
        let Some(expected) = expected else { return Some(Ok(())) };
        compare(expected, &response.body, has_ended || response.is_complete)
    }

    /// The failure of a check that has timed out.
    pub(crate) fn timeout_failure(&self, spec: &CheckSpec) -> Failure {
        match spec.target.rule.reply.is_some() && !self.reply.is_empty() {
            true => unexpected_reply(),
            false => (CheckFailure::Silent, None),
        }
    }

    /// The result of a UDP check that has got this reply.
    pub(crate) fn datagram_outcome(spec: &CheckSpec, reply: &[u8]) -> Result<(), Failure> {
        let outcome = spec.target.rule.reply.as_ref().and_then(|it| compare(it, reply, true));
        outcome.unwrap_or(Ok(()))
    }
}

fn compare(expected: &Payload, reply: &[u8], is_complete: bool) -> Option<Result<(), Failure>> {
    let matches = expected.is_in(reply).or(is_complete.then_some(false))?;
    Some(if matches { Ok(()) } else { Err(unexpected_reply()) })
}

fn unexpected_reply() -> Failure {
    (CheckFailure::NotHttp, Some("not the expected reply".to_owned()))
}
