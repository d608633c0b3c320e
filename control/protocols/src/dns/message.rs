//! Parses client DNS queries and encodes responses, with EDNS size limits and truncation.

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

use super::compression::Compressor;

/// The largest datagram that gets through everywhere (dnsflagday.net/2020): no path has a smaller MTU than IPv6's.
pub(super) const MAX_UDP_PAYLOAD: u16 = 1232;
/// The response size that every client accepts (RFC 1035, 4.2.1).
const MIN_UDP_PAYLOAD: u16 = 512;
/// A message's header (RFC 1035, 4.1.1).
const HEADER: usize = 12;

/// The flag TC in the header's third byte.
const TRUNCATED: u8 = 0x02;
/// An OPT record without options (RFC 6891, 6.1.2).
const OPT_LEN: usize = 11;

/// The transport on which a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryTransport {
    /// In a datagram; the answer may have so many bytes at most.
    Datagram(u16),
    /// In a stream.
    Stream,
}

/// A client's question.
#[derive(Debug, Clone)]
pub struct Request {
    /// What is asked, in the client's own letters.
    pub question: Query,
    head: Metadata,
    edns: Option<Edns>,
    most: usize,
}

/// What a question is answered with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// How it went.
    pub code: ResponseCode,
    /// Whether heddle knows it by itself.
    pub is_own: bool,
    /// What was asked for.
    pub answers: Vec<Record>,
    /// Who says so.
    pub authorities: Vec<Record>,
    /// What helps to use it.
    pub additionals: Vec<Record>,
}

/// Why a message is not a query that can be processed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InvalidQuery {
    /// It gets no answer: two who answer each other's answers never end.
    Noise,
    /// It gets this one.
    Refused(Vec<u8>),
}

impl Response {
    /// heddle's own, still empty.
    pub fn own() -> Self {
        Self { is_own: true, ..Self::of(ResponseCode::NoError) }
    }

    /// Nothing but a code.
    pub fn of(code: ResponseCode) -> Self {
        let (answers, authorities, additionals) = Default::default();
        Self { code, is_own: false, answers, authorities, additionals }
    }
}

impl Request {
    /// Reads what a client sent.
    ///
    /// # Errors
    ///
    /// What it gets instead of an answer.
    pub fn read(bytes: &[u8], carrier: QueryTransport) -> Result<Self, InvalidQuery> {
        let is_answer = bytes.get(2).is_none_or(|flags| flags & 0x80 != 0);
        if bytes.len() < HEADER || is_answer {
            return Err(InvalidQuery::Noise);
        }
        let id = u16::from_be_bytes([bytes[0], bytes[1]]);
        let Ok(message) = Message::from_vec(bytes) else {
            return Err(refused(
                Metadata::new(id, MessageType::Query, OpCode::Query),
                ResponseCode::FormErr,
            ));
        };
        let Message { metadata: head, mut queries, edns, .. } = message;
        if head.op_code != OpCode::Query {
            return Err(refused(head, ResponseCode::NotImp));
        }
        let (Some(question), true) = (queries.pop(), queries.is_empty()) else {
            return Err(refused(head, ResponseCode::FormErr));
        };
        let most = match carrier {
            QueryTransport::Stream => usize::from(u16::MAX),
            QueryTransport::Datagram(room) => {
                let wanted = edns.as_ref().map_or(MIN_UDP_PAYLOAD, Edns::max_payload);
                usize::from(wanted.min(room).max(MIN_UDP_PAYLOAD))
            }
        };
        // They are of no use here, and there may be thousands.
        let edns = edns.map(|mut edns| {
            edns.options_mut().options.clear();
            edns.options_mut().options.shrink_to_fit();
            edns
        });
        let request = Self { question, head, edns, most };
        match request.objection() {
            Some(code) => Err(InvalidQuery::Refused(request.respond(Response::of(code)))),
            None => Ok(request),
        }
    }

    /// Whether it may be asked elsewhere.
    pub fn wants_recursion(&self) -> bool {
        self.head.recursion_desired
    }

    /// Whether signatures are wanted (RFC 3225).
    pub fn wants_signatures(&self) -> bool {
        self.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
    }

    /// Whether answers are wanted whose signatures are wrong (RFC 4035, 3.2.2).
    pub fn checks_itself(&self) -> bool {
        self.head.checking_disabled
    }

    /// The answer on the wire. What does not fit is left out, and the client told to ask by a stream.
    pub fn respond(&self, response: Response) -> Vec<u8> {
        let mut message = Message::response(self.head.id, OpCode::Query);
        let head = &mut message.metadata;
        (head.authoritative, head.recursion_available) = (response.is_own, true);
        (head.response_code, head.checking_disabled) = (response.code, self.head.checking_disabled);
        head.recursion_desired = self.head.recursion_desired;
        message.add_query(self.question.clone());
        message.edns = self.edns.as_ref().map(|asked| {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_PAYLOAD).set_dnssec_ok(asked.flags().dnssec_ok);
            edns
        });
        self.fit(&message, &response).unwrap_or_else(|| failure(message.metadata))
    }

    fn objection(&self) -> Option<ResponseCode> {
        let transfers = [RecordType::AXFR, RecordType::IXFR];
        match self.question.query_class {
            _ if self.edns.as_ref().is_some_and(|edns| edns.version() > 0) => {
                Some(ResponseCode::BADVERS)
            }
            DNSClass::IN | DNSClass::ANY if !transfers.contains(&self.question.query_type) => None,
            _ => Some(ResponseCode::Refused),
        }
    }

    /// Adds the records to a message without any. Many clients use a truncated answer, and some cannot
    /// use TCP, so it has as many as fit.
    fn fit(&self, empty: &Message, response: &Response) -> Option<Vec<u8>> {
        let empty = empty.to_vec().ok()?;
        let opt_len = if self.edns.is_some() { OPT_LEN } else { 0 };
        let (start, opt) = empty.split_at_checked(empty.len().checked_sub(opt_len)?)?;
        let (header, question) = start.split_at_checked(HEADER)?;
        let mut message = Compressor::new(header, question)?;
        let sections = [&response.answers, &response.authorities, &response.additionals];
        // The length of the message with no record, with one, and so on.
        let mut lengths = vec![message.bytes.len()];
        for record in sections.into_iter().flatten() {
            if message.push(record).is_none() || message.bytes.len() + opt_len > self.most {
                break;
            }
            lengths.push(message.bytes.len());
        }
        let (fitting, [answers, authorities, additionals]) =
            (lengths.len() - 1, sections.map(Vec::len));
        let mut bytes = message.bytes;
        let mut counts = if fitting == answers + authorities + additionals {
            [answers, authorities, additionals]
        } else if fitting >= answers + authorities {
            // Additional records are optional (RFC 2181, 9).
            [answers, authorities, 0]
        } else {
            bytes[2] |= TRUNCATED;
            [answers.min(fitting), 0, 0]
        };
        bytes.truncate(lengths[counts.iter().sum::<usize>()]);
        bytes.extend(opt);
        counts[2] += usize::from(self.edns.is_some());
        for (field, count) in bytes[HEADER - 6..HEADER].chunks_exact_mut(2).zip(counts) {
            field.copy_from_slice(&u16::try_from(count).ok()?.to_be_bytes());
        }
        Some(bytes)
    }
}

fn refused(mut head: Metadata, code: ResponseCode) -> InvalidQuery {
    head.response_code = code;
    InvalidQuery::Refused(failure(head))
}

/// A header alone.
fn failure(head: Metadata) -> Vec<u8> {
    let mut message = Message::response(head.id, head.op_code);
    message.metadata.response_code = match head.response_code {
        ResponseCode::NoError => ResponseCode::ServFail,
        code => code,
    };
    message.metadata.recursion_desired = head.recursion_desired;
    message.to_vec().unwrap_or_default()
}
