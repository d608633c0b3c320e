//! Parses client DNS queries and encodes responses, with EDNS size limits and truncation.

use std::sync::Arc;

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

use super::compression::Compressor;

/// The EDNS payload size that fits IPv6's minimum MTU, and so any path (dnsflagday.net/2020).
pub(super) const MAX_UDP_PAYLOAD: u16 = 1232;
/// The response size that every client accepts (RFC 1035, 4.2.1).
pub(super) const MIN_UDP_PAYLOAD: u16 = 512;
/// The length of the DNS header (RFC 1035, 4.1.1).
const HEADER_LEN: usize = 12;

/// The TC (truncated) flag in the header's third byte.
const TRUNCATED_FLAG: u8 = 0x02;
/// The length of an OPT record without options (RFC 6891, 6.1.2).
pub(super) const OPT_RECORD_LEN: usize = 11;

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
    /// The DO (DNSSEC OK) flag of the EDNS record, if there is one.
    dnssec_ok: Option<bool>,
    max_response_len: usize,
    /// The client's message, if it is to be relayed and [can be](is_relayable).
    original: Option<Arc<[u8]>>,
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
    pub(crate) authorities: Vec<Record>,
    /// The additional section.
    pub additionals: Vec<Record>,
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
        Self::parse(bytes, transport, false)
    }

    /// Parses a client's query. Another server judges the class and the EDNS version of a query
    /// that `is_relayed`.
    pub(super) fn parse(
        bytes: &[u8],
        transport: QueryTransport,
        is_relayed: bool,
    ) -> Result<Self, InvalidQuery> {
        let is_response = bytes.get(2).is_none_or(|flags| flags & 0x80 != 0);
        if bytes.len() < HEADER_LEN || is_response {
            return Err(InvalidQuery::Noise);
        }
        let id = u16::from_be_bytes([bytes[0], bytes[1]]);
        let fallback_metadata = Metadata::new(id, MessageType::Query, OpCode::Query);
        let message = Message::from_vec(bytes)
            .map_err(|_| reject_query(fallback_metadata, ResponseCode::FormErr))?;
        let original = (is_relayed && is_relayable(bytes, &message)).then(|| bytes.into());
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
        let request = Self { question, metadata, dnssec_ok, max_response_len, original };
        match rejection_code(&request.question, edns.as_ref(), is_relayed) {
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

    /// The client's message with another ID.
    pub(super) fn relayed(&self, id: u16) -> Option<Vec<u8>> {
        let message = self.original.as_deref().map(<[u8]>::to_vec).or_else(|| self.encode())?;
        Some(with_id(message, id))
    }

    /// Encodes the question and the flags with another ID. Its EDNS record states the size of the
    /// largest response that the client accepts, or `max_payload` if that is lower.
    pub(super) fn encode_as(&self, id: u16, max_payload: u16) -> Option<Vec<u8>> {
        let mut request = self.clone();
        request.dnssec_ok = Some(self.wants_signatures());
        request.max_response_len = self.max_response_len.min(max_payload.into());
        Some(with_id(request.encode()?, id))
    }

    /// Whether a response is within the client's size limit.
    pub(super) const fn accepts(&self, response: &[u8]) -> bool {
        response.len() <= self.max_response_len
    }

    /// Another server's response, with the client's ID.
    pub(super) fn pass_on(&self, response: &[u8]) -> Vec<u8> {
        with_id(response.to_vec(), self.metadata.id)
    }

    /// The contents of another server's response; `None` if it is malformed or has another question.
    pub(super) fn read_response(&self, bytes: &[u8]) -> Option<Response> {
        let Message { metadata, queries, answers, authorities, additionals, .. } =
            Message::from_vec(bytes).ok()?;
        let (code, is_own) = (metadata.response_code, metadata.authoritative);
        let response = Response { code, is_own, answers, authorities, additionals };
        queries.iter().eq([&self.question]).then_some(response)
    }

    /// The SERVFAIL response that Docker Engine sends if no server has answered.
    pub(super) fn engine_failure(&self) -> Vec<u8> {
        let mut message = Message::response(self.metadata.id, OpCode::Query);
        message.metadata.response_code = ResponseCode::ServFail;
        message.metadata.recursion_desired = self.metadata.recursion_desired;
        message.metadata.checking_disabled = self.metadata.checking_disabled;
        message.add_query(self.question.clone());
        message.to_vec().unwrap_or_default()
    }

    /// Encodes the response. If records do not fit, it sets TC, so that the client retries over
    /// TCP.
    pub fn respond(&self, response: Response) -> Vec<u8> {
        self.respond_with(&response)
    }

    /// Like [`Self::respond`], for a response that several clients get.
    pub(super) fn respond_with(&self, response: &Response) -> Vec<u8> {
        let mut message = Message::response(self.metadata.id, OpCode::Query);
        let metadata = &mut message.metadata;
        metadata.authoritative = response.is_own;
        metadata.recursion_available = true;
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
        for (field, count) in
            bytes[HEADER_LEN - 6..HEADER_LEN].as_chunks_mut::<2>().0.iter_mut().zip(rr_counts)
        {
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

/// The header of a response, which is read even if its records are malformed.
pub(super) fn response_header(bytes: &[u8]) -> Option<Metadata> {
    let [id_high, id_low, high, low, ..] = *bytes.first_chunk::<HEADER_LEN>()?;
    let id = u16::from_be_bytes([id_high, id_low]);
    let mut header = Metadata::new(id, MessageType::Response, OpCode::Query);
    header.truncation = high & TRUNCATED_FLAG != 0;
    header.response_code = ResponseCode::from_low(low & 0x0f);
    (high & 0x80 != 0).then_some(header)
}

fn with_id(mut message: Vec<u8>, id: u16) -> Vec<u8> {
    if let Some(field) = message.first_chunk_mut() {
        *field = id.to_be_bytes();
    }
    message
}

/// Whether a query is short, and has only a question and EDNS. The question must not be compressed:
/// a pointer into the header would make it another name once the ID has changed.
fn is_relayable(bytes: &[u8], query: &Message) -> bool {
    let Some(question) = query.queries.first() else { return false };
    let mut offset = HEADER_LEN;
    let is_uncompressed = question.name.iter().map(<[u8]>::len).chain([0]).all(|length| {
        let position = offset;
        offset += length + 1;
        bytes.get(position).is_some_and(|byte| usize::from(*byte) == length)
    });
    let counts = [0, 0, 0, 0, 0, u8::from(query.edns.is_some())];
    is_uncompressed
        && bytes.len() <= MAX_UDP_PAYLOAD.into()
        && bytes[HEADER_LEN - counts.len()..HEADER_LEN] == counts
}

fn rejection_code(question: &Query, edns: Option<&Edns>, is_relayed: bool) -> Option<ResponseCode> {
    let is_transfer = [RecordType::AXFR, RecordType::IXFR].contains(&question.query_type);
    match question.query_class {
        _ if is_relayed && !is_transfer => None,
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks for `a.` with an EDNS cookie.
    const QUERY: &[u8] = b"\x01a\x01\0\0\x01\0\0\0\0\0\x01\x01a\0\0\x01\0\x01\
                           \0\0\x29\x10\0\0\0\0\0\0\x0c\0\x0a\0\x0812345678";

    fn relayed(query: &[u8]) -> Vec<u8> {
        Request::parse(query, QueryTransport::Stream, true).unwrap().relayed(0x0162).unwrap()
    }

    #[test]
    fn a_relayed_query_changes_only_its_id() {
        assert_eq!(relayed(QUERY), [b"\x01b", &QUERY[2..]].concat());
    }

    #[test]
    fn a_relayed_query_keeps_a_name_that_points_into_its_id() {
        let query = b"\x01a\0\0\0\x01\0\0\0\0\0\0\xc0\0\0\x01\0\x01";
        assert_eq!(relayed(query)[HEADER_LEN..], *b"\x01a\0\0\x01\0\x01");
    }

    #[test]
    fn a_response_to_another_question_has_no_contents() {
        let request = Request::parse(QUERY, QueryTransport::Stream, true).unwrap();
        let mut response = request.respond(Response::own());
        assert_eq!(request.read_response(&response), Some(Response::own()));
        response[HEADER_LEN + 1] = b'b';
        assert_eq!(request.read_response(&response), None);
    }
}
