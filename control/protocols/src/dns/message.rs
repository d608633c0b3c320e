//! Parses client DNS queries and encodes responses, with EDNS size limits and truncation.

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

use super::compression::Compressor;

/// The EDNS payload size that fits IPv6's minimum MTU, and so any path (dnsflagday.net/2020).
pub(super) const MAX_UDP_PAYLOAD: u16 = 1232;
/// The response size that every client accepts (RFC 1035, 4.2.1).
const MIN_UDP_PAYLOAD: u16 = 512;
/// The length of the DNS header (RFC 1035, 4.1.1).
const HEADER_LEN: usize = 12;

/// The TC (truncated) flag in the header's third byte.
const TRUNCATED_FLAG: u8 = 0x02;
/// The length of an OPT record without options (RFC 6891, 6.1.2).
const OPT_RECORD_LEN: usize = 11;

/// The transport on which a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryTransport {
    /// UDP, with the largest possible response in bytes.
    Datagram(u16),
    /// TCP.
    Stream,
}

/// A parsed client query.
#[derive(Debug, Clone)]
pub struct Request {
    /// The question, with the client's letter case.
    pub question: Query,
    metadata: Metadata,
    /// The DO (DNSSEC OK) flag of the EDNS record, if there is one. EDNS options are not kept: they
    /// are unused, and there may be thousands.
    dnssec_ok: Option<bool>,
    max_response_len: usize,
}

/// The contents of a DNS response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The response code.
    pub code: ResponseCode,
    /// Whether the response is authoritative.
    pub is_own: bool,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section.
    pub authorities: Vec<Record>,
    /// The additional section.
    pub additionals: Vec<Record>,
}

/// The flags of a response that describe the server that has sent it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServerFlags {
    authoritative: bool,
    recursion_available: bool,
    authentic_data: bool,
}

impl ServerFlags {
    /// Reads them from a message's header (RFC 1035, 4.1.1; RFC 4035, 3.2.3).
    pub(super) fn of(message: &[u8]) -> Option<Self> {
        let [_, _, high, low] = *message.first_chunk()?;
        Some(Self {
            authoritative: high & 0x04 != 0,
            recursion_available: low & 0x80 != 0,
            authentic_data: low & 0x20 != 0,
        })
    }
}

/// Why a message is not a query that can be processed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InvalidQuery {
    /// The message is ignored: replying to a response could create an endless loop.
    Noise,
    /// The message is rejected with this encoded response.
    Refused(Vec<u8>),
}

impl Response {
    /// An empty authoritative response.
    pub fn own() -> Self {
        Self { is_own: true, ..Self::of(ResponseCode::NoError) }
    }

    /// A response with a code and no records.
    pub fn of(code: ResponseCode) -> Self {
        let (answers, authorities, additionals) = Default::default();
        Self { code, is_own: false, answers, authorities, additionals }
    }
}

impl Request {
    /// Parses a client's query.
    pub fn read(bytes: &[u8], transport: QueryTransport) -> Result<Self, InvalidQuery> {
        let is_response = bytes.get(2).is_none_or(|flags| flags & 0x80 != 0);
        if bytes.len() < HEADER_LEN || is_response {
            return Err(InvalidQuery::Noise);
        }
        let id = u16::from_be_bytes([bytes[0], bytes[1]]);
        let fallback_metadata = Metadata::new(id, MessageType::Query, OpCode::Query);
        let message = Message::from_vec(bytes)
            .map_err(|_| reject_query(fallback_metadata, ResponseCode::FormErr))?;
        let Message { metadata, mut queries, edns, .. } = message;
        if metadata.op_code != OpCode::Query {
            return Err(reject_query(metadata, ResponseCode::NotImp));
        }
        let (Some(question), true) = (queries.pop(), queries.is_empty()) else {
            return Err(reject_query(metadata, ResponseCode::FormErr));
        };
        let max_response_len = match transport {
            QueryTransport::Stream => usize::from(u16::MAX),
            QueryTransport::Datagram(max_len) => {
                let client_limit = edns.as_ref().map_or(MIN_UDP_PAYLOAD, Edns::max_payload);
                usize::from(client_limit.min(max_len).max(MIN_UDP_PAYLOAD))
            }
        };
        let dnssec_ok = edns.as_ref().map(|edns| edns.flags().dnssec_ok);
        let request = Self { question, metadata, dnssec_ok, max_response_len };
        match rejection_code(&request.question, edns.as_ref()) {
            Some(code) => Err(InvalidQuery::Refused(request.respond(Response::of(code)))),
            None => Ok(request),
        }
    }

    /// The RD (recursion desired) flag.
    pub fn wants_recursion(&self) -> bool {
        self.metadata.recursion_desired
    }

    /// The DO (DNSSEC OK) flag (RFC 3225).
    pub fn wants_signatures(&self) -> bool {
        self.dnssec_ok == Some(true)
    }

    /// The CD (checking disabled) flag (RFC 4035, 3.2.2).
    pub fn checks_itself(&self) -> bool {
        self.metadata.checking_disabled
    }

    /// The AD (authentic data) flag, which asks for that of the response (RFC 6840, 5.7).
    pub(super) fn wants_authentic_data(&self) -> bool {
        self.metadata.authentic_data
    }

    /// Encodes a query that parses as this one.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut message = Message::new(self.metadata.id, MessageType::Query, OpCode::Query);
        message.metadata = self.metadata;
        message.add_query(self.question.clone());
        message.edns = self.dnssec_ok.map(edns_record);
        if let Some(edns) = &mut message.edns {
            edns.set_max_payload(u16::try_from(self.max_response_len).ok()?);
        }
        message.to_vec().ok()
    }

    /// Encodes the same question and flags with another ID and EDNS payload size.
    pub(super) fn encode_as(&self, id: u16, max_payload: u16) -> Option<Vec<u8>> {
        let mut request = self.clone();
        request.metadata.id = id;
        request.dnssec_ok = Some(self.wants_signatures());
        request.max_response_len = max_payload.into();
        request.encode()
    }

    /// Encodes the response. If records do not fit, it sets TC, so that the client retries over
    /// TCP.
    pub fn respond(&self, response: Response) -> Vec<u8> {
        self.respond_with(&response, None)
    }

    /// Like [`Self::respond`], with the flags of another server if its response is relayed.
    pub(super) fn respond_with(&self, response: &Response, flags: Option<ServerFlags>) -> Vec<u8> {
        let mut message = Message::response(self.metadata.id, OpCode::Query);
        let metadata = &mut message.metadata;
        metadata.authoritative = flags.map_or(response.is_own, |flags| flags.authoritative);
        metadata.recursion_available = flags.is_none_or(|flags| flags.recursion_available);
        metadata.authentic_data = flags.is_some_and(|flags| flags.authentic_data);
        (metadata.response_code, metadata.checking_disabled) =
            (response.code, self.metadata.checking_disabled);
        metadata.recursion_desired = self.metadata.recursion_desired;
        message.add_query(self.question.clone());
        message.edns = self.dnssec_ok.map(edns_record);
        self.encode_records(&message, response).unwrap_or_else(|| error_response(message.metadata))
    }

    /// Encodes `empty_message` with as many of the response's records as fit. A truncated response
    /// still carries records, because many clients use it and some cannot retry over TCP.
    fn encode_records(&self, empty_message: &Message, response: &Response) -> Option<Vec<u8>> {
        let encoded = empty_message.to_vec().ok()?;
        let opt_len = if self.dnssec_ok.is_some() { OPT_RECORD_LEN } else { 0 };
        let (head, opt) = encoded.split_at_checked(encoded.len().checked_sub(opt_len)?)?;
        let (header, question) = head.split_at_checked(HEADER_LEN)?;
        let mut message = Compressor::new(header, question)?;
        let sections = [&response.answers, &response.authorities, &response.additionals];
        // `record_ends[n]` is the length of the message with its first `n` records.
        let mut record_ends = vec![message.bytes.len()];
        for record in sections.into_iter().flatten() {
            if message.push(record).is_none()
                || message.bytes.len() + opt_len > self.max_response_len
            {
                break;
            }
            record_ends.push(message.bytes.len());
        }
        let fitting_count = record_ends.len() - 1;
        let [answers, authorities, additionals] = sections.map(Vec::len);
        let mut bytes = message.bytes;
        let mut rr_counts = if fitting_count == answers + authorities + additionals {
            [answers, authorities, additionals]
        } else if fitting_count >= answers + authorities {
            // Additional records are optional (RFC 2181, 9).
            [answers, authorities, 0]
        } else {
            bytes[2] |= TRUNCATED_FLAG;
            [answers.min(fitting_count), 0, 0]
        };
        bytes.truncate(record_ends[rr_counts.iter().sum::<usize>()]);
        bytes.extend(opt);
        rr_counts[2] += usize::from(self.dnssec_ok.is_some());
        for (field, count) in bytes[HEADER_LEN - 6..HEADER_LEN].chunks_exact_mut(2).zip(rr_counts) {
            field.copy_from_slice(&u16::try_from(count).ok()?.to_be_bytes());
        }
        Some(bytes)
    }
}

pub(super) fn edns_record(dnssec_ok: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(MAX_UDP_PAYLOAD).set_dnssec_ok(dnssec_ok);
    edns
}

fn rejection_code(question: &Query, edns: Option<&Edns>) -> Option<ResponseCode> {
    let is_transfer = [RecordType::AXFR, RecordType::IXFR].contains(&question.query_type);
    match question.query_class {
        _ if edns.is_some_and(|edns| edns.version() > 0) => Some(ResponseCode::BADVERS),
        DNSClass::IN | DNSClass::ANY if !is_transfer => None,
        _ => Some(ResponseCode::Refused),
    }
}

fn reject_query(mut metadata: Metadata, code: ResponseCode) -> InvalidQuery {
    metadata.response_code = code;
    InvalidQuery::Refused(error_response(metadata))
}

fn error_response(metadata: Metadata) -> Vec<u8> {
    let mut message = Message::response(metadata.id, metadata.op_code);
    message.metadata.response_code = match metadata.response_code {
        ResponseCode::NoError => ResponseCode::ServFail,
        code => code,
    };
    message.metadata.recursion_desired = metadata.recursion_desired;
    message.to_vec().unwrap_or_default()
}
