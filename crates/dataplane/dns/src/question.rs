//! Parses incoming DNS queries. The bytes are untrusted; the hickory crate decodes them.

use hickory_proto::{
    op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode},
    serialize::binary::{BinDecodable as _, BinDecoder},
};

/// Length of the header of a message.
const HEADER_BYTES: usize = 12;
/// Maximum number of additional records: one for EDNS, one for a signature, and some for future
/// extensions.
const ADDITIONAL_RECORDS_MAX: u16 = 4;

/// A parsed DNS query that requires a response.
#[derive(Debug)]
pub(super) struct Question<'a> {
    /// Header of the response, with the fields that the query determines.
    pub(super) head: Metadata,
    /// The question section, parsed and as raw bytes. The response repeats those bytes unchanged.
    pub(super) query: Option<(Query, &'a [u8])>,
    pub(super) edns: Option<Edns>,
}

impl<'a> Question<'a> {
    /// Parses a message. Errors are reported by the response code in `head`. Returns `None` for
    /// messages that must not be answered: responses, which could cause an endless loop, and
    /// messages shorter than a DNS header.
    pub(super) fn parse(message: &'a [u8]) -> Option<Self> {
        let mut decoder = BinDecoder::new(message);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        if metadata.message_type != MessageType::Query {
            return None;
        }
        let mut question = Self {
            head: Metadata::response_from_request(&metadata),
            query: None,
            edns: None,
        };
        if metadata.op_code != OpCode::Query {
            question.head.response_code = ResponseCode::NotImp;
            return Some(question);
        }
        question.head.response_code = ResponseCode::FormErr;
        // Allow one authority record, because a zone transfer request may have one. Such a request
        // is refused later.
        if counts.queries != 1
            || counts.answers != 0
            || counts.authorities > 1
            || counts.additionals > ADDITIONAL_RECORDS_MAX
        {
            return Some(question);
        }
        let Ok(query) = Query::read(&mut decoder) else {
            return Some(question);
        };
        let bytes = message
            .get(HEADER_BYTES..decoder.index())
            .unwrap_or_default();
        // Reject a name that contains a compression pointer, because the response's own pointers
        // refer to offsets in this name. An uncompressed question has exactly the length of its
        // labels, the root label (1 byte), and type and class (4 bytes).
        let labels = query.name.iter().map(|label| label.len() + 1);
        if bytes.len() != labels.sum::<usize>() + 1 + 4 {
            return Some(question);
        }
        question.query = Some((query, bytes));
        let authorities = usize::from(counts.authorities);
        let additionals = usize::from(counts.additionals);
        let rest = Message::read_records(&mut decoder, authorities, false, OpCode::Query)
            .and_then(|_| Message::read_records(&mut decoder, additionals, true, OpCode::Query));
        if let Ok((_, edns, _)) = rest {
            question.head.response_code = match &edns {
                Some(edns) if edns.version() > 0 => ResponseCode::BADVERS,
                _ => ResponseCode::NoError,
            };
            question.edns = edns;
        }
        Some(question)
    }
}
