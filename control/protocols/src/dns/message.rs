//! Parses client DNS queries and encodes responses, with EDNS size limits and truncation.

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

/// The largest datagram that gets through everywhere (dnsflagday.net/2020): no path has a smaller MTU than IPv6's.
pub(super) const MAX_UDP_PAYLOAD: u16 = 1232;
/// The response size that every client accepts (RFC 1035, 4.2.1).
const MIN_UDP_PAYLOAD: u16 = 512;
/// A message's header (RFC 1035, 4.1.1).
const HEADER: usize = 12;

/// A record with the shortest name and no data (RFC 1035, 4.1.3).
const MIN_RECORD_LEN: usize = 11;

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
        message.answers = response.answers;
        message.authorities = response.authorities;
        message.additionals = response.additionals;
        message.edns = self.edns.as_ref().map(|asked| {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_PAYLOAD).set_dnssec_ok(asked.flags().dnssec_ok);
            edns
        });
        self.fit(message)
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

    /// Many clients use what there is of an answer, and some know no streams: so as much as fits.
    fn fit(&self, mut message: Message) -> Vec<u8> {
        let fits = |bytes: &Vec<u8>| !bytes.is_empty() && bytes.len() <= self.most;
        let mut bytes = message.to_vec().unwrap_or_default();
        if !fits(&bytes) && !message.additionals.is_empty() {
            // They are a courtesy (RFC 2181, 9).
            message.additionals.clear();
            bytes = message.to_vec().unwrap_or_default();
        }
        if fits(&bytes) {
            return bytes;
        }
        message.metadata.truncation = true;
        message.authorities.clear();
        let answers = std::mem::take(&mut message.answers);
        let bare = message.to_vec().unwrap_or_default();
        let mut best = if fits(&bare) { bare } else { return failure(message.metadata) };
        // Between none and as many as would fit if they had no data.
        let (mut fitting, mut most) = (0, answers.len().min(self.most / MIN_RECORD_LEN));
        while fitting < most {
            let count = (fitting + most).div_ceil(2);
            message.answers = answers.iter().take(count).cloned().collect();
            let bytes = message.to_vec().unwrap_or_default();
            if fits(&bytes) {
                (fitting, best) = (count, bytes);
            } else {
                most = count - 1;
            }
        }
        best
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
