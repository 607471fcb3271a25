//! Response encoder: builds the answer to a DNS query from a zone, within the size limit of the
//! transport. No I/O.

use hickory_proto::{
    ProtoError,
    op::{Edns, Header, HeaderCounts, Metadata, ResponseCode},
    rr::{DNSClass, RData, RecordType, rdata::HINFO},
    serialize::binary::{BinEncodable as _, BinEncoder},
};

use super::{
    question::Question,
    record::EncodedRecord,
    zone::{NameRecords, Zone, ZoneLookup},
};

/// Maximum length of a UDP response, in bytes. The limit avoids IP fragmentation, because fragments
/// are often lost and can be forged.
pub const UDP_RESPONSE_BYTES_MAX: u16 = 1232;
/// Maximum length of a UDP response, in bytes, if the client does not announce a limit with EDNS.
const NON_EDNS_BYTES_MAX: u16 = 512;
/// Maximum number of address or SRV records in one answer. If a name has more, successive answers
/// contain different subsets.
pub const ANSWER_RECORDS_MAX: usize = 256;
/// Length of the EDNS record in an answer.
const EDNS_RECORD_BYTES: u16 = 11;
/// Byte offset of the queried name in every DNS message: right after the header.
const QUESTION_NAME_OFFSET: usize = 12;
/// Highest offset that a compression pointer can have.
const POINTER_OFFSET_MAX: usize = 0x3fff;

/// How a query reached the server, which limits the size of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryTransport {
    /// The query arrived over UDP.
    Datagram,
    /// The query arrived over UDP, from an address over the rate limit. The response is truncated,
    /// since only a retry over TCP can prove that the address is not spoofed.
    RateLimited,
    /// The query arrived over TCP.
    Stream,
}

/// How the server handled a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueryOutcome {
    Answered,
    /// The name exists, but it has no records of this type.
    NoData,
    NoName,
    Refused,
    /// The message could not be parsed, or this server does not support its kind.
    Malformed,
}

/// Summary of an answer, for the query counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AnswerStatsSample {
    /// Record type of the question, if it could be parsed.
    pub(super) kind: Option<RecordType>,
    pub(super) outcome: QueryOutcome,
    /// Whether the answer was truncated, so that the client retries by TCP.
    pub(super) truncated: bool,
}

/// Writes the answer to `message` into `out`. If there are several records, `rotation` selects
/// which one comes first. Returns `None` for messages that must not be answered.
pub(super) fn answer_query(
    message: &[u8],
    transport: QueryTransport,
    zone: &Zone,
    rotation: usize,
    out: &mut Vec<u8>,
) -> Option<AnswerStatsSample> {
    let question = Question::parse(message)?;
    out.clear();
    let written = write_response(&question, transport, zone, rotation, out);
    Some(written.expect("invariant: what does not fit is left out"))
}

fn write_response(
    question: &Question<'_>,
    transport: QueryTransport,
    zone: &Zone,
    rotation: usize,
    out: &mut Vec<u8>,
) -> Result<AnswerStatsSample, ProtoError> {
    let edns = question.edns.as_ref();
    let longest = match (transport, edns) {
        (QueryTransport::Stream, _) => u16::MAX,
        (_, Some(edns)) => edns
            .max_payload()
            .clamp(NON_EDNS_BYTES_MAX, UDP_RESPONSE_BYTES_MAX),
        (_, None) => NON_EDNS_BYTES_MAX,
    };
    let mut encoder = BinEncoder::new(out);
    encoder.set_max_size(longest);
    let head = encoder.place::<Header>()?;
    let mut writer = ResponseWriter {
        encoder,
        max_len: usize::from(longest - edns.map_or(0, |_| EDNS_RECORD_BYTES)),
        head: question.head,
        counts: HeaderCounts::default(),
    };
    let mut outcome = QueryOutcome::Malformed;
    if let Some((query, bytes)) = &question.query {
        writer.encoder.emit_vec(bytes)?;
        writer.counts.queries = 1;
        if question.head.response_code == ResponseCode::NoError {
            outcome = if transport == QueryTransport::RateLimited {
                writer.head.truncation = true;
                QueryOutcome::Answered
            } else if matches!(query.query_class, DNSClass::IN | DNSClass::ANY) {
                let name = query.name.to_lowercase();
                writer.write_lookup_result(zone, &zone.find(&name), query.query_type, rotation)?
            } else {
                writer.refuse_query()
            };
        }
    }
    if let Some(edns) = edns {
        let mut reply_edns = Edns::new();
        reply_edns
            .set_max_payload(UDP_RESPONSE_BYTES_MAX)
            .set_dnssec_ok(edns.flags().dnssec_ok)
            .set_rcode_high(writer.head.response_code.high());
        reply_edns.emit(&mut writer.encoder)?;
        writer.counts.additionals += 1;
    }
    let ResponseWriter {
        mut encoder,
        head: metadata,
        counts,
        ..
    } = writer;
    head.replace(&mut encoder, Header { metadata, counts })?;
    Ok(AnswerStatsSample {
        kind: question.query.as_ref().map(|(query, _)| query.query_type),
        outcome,
        truncated: metadata.truncation,
    })
}

struct ResponseWriter<'a> {
    encoder: BinEncoder<'a>,
    /// Maximum length of the response, without the space reserved for the EDNS record.
    max_len: usize,
    head: Metadata,
    counts: HeaderCounts,
}

impl ResponseWriter<'_> {
    fn refuse_query(&mut self) -> QueryOutcome {
        self.head.response_code = ResponseCode::Refused;
        QueryOutcome::Refused
    }

    fn write_lookup_result(
        &mut self,
        zone: &Zone,
        found: &ZoneLookup<'_>,
        kind: RecordType,
        rotation: usize,
    ) -> Result<QueryOutcome, ProtoError> {
        let (apex, name_records) = match found {
            ZoneLookup::InZone { apex, name_records }
                if !matches!(kind, RecordType::AXFR | RecordType::IXFR) =>
            {
                (*apex, name_records)
            }
            _ => return Ok(self.refuse_query()),
        };
        self.head.authoritative = true;
        if let Some(name_records) = name_records {
            self.write_records_of_name(zone, name_records, kind, rotation)?;
            if self.counts.answers > 0 || self.head.truncation {
                return Ok(QueryOutcome::Answered);
            }
        }
        // The zone's name is a suffix of the queried name, which ends 4 bytes (type and class)
        // before the current offset.
        let apex = self.encoder.offset() - 4 - apex;
        self.write_record(apex, &zone.soa)?;
        self.counts.authorities = 1;
        if name_records.is_some() {
            return Ok(QueryOutcome::NoData);
        }
        self.head.response_code = ResponseCode::NXDomain;
        Ok(QueryOutcome::NoName)
    }

    fn write_records_of_name(
        &mut self,
        zone: &Zone,
        name_records: &NameRecords<'_>,
        kind: RecordType,
        rotation: usize,
    ) -> Result<(), ProtoError> {
        match (kind, name_records) {
            (RecordType::ANY, _) => {
                // RFC 8482: a minimal answer instead of all records.
                let info = HINFO::new("RFC8482".to_owned(), String::new());
                let record = EncodedRecord::new(zone.ttl(), RData::HINFO(info));
                self.write_answers([&record], rotation)
            }
            (RecordType::SOA, NameRecords::Apex) => self.write_answers([&zone.soa], rotation),
            (RecordType::NS, NameRecords::Apex) => self.write_answers([&zone.ns], rotation),
            (RecordType::A, NameRecords::Addresses(ips)) => self.write_answers(&ips.v4, rotation),
            (RecordType::AAAA, NameRecords::Addresses(ips)) => {
                self.write_answers(&ips.v6, rotation)
            }
            (RecordType::A | RecordType::AAAA, NameRecords::Address(target))
                if target.ip.is_ipv4() == (kind == RecordType::A) =>
            {
                self.write_answers([&target.address], rotation)
            }
            (RecordType::SRV, NameRecords::Endpoints(endpoints, port)) => {
                let wanted = endpoints.iter().filter(|endpoint| {
                    port.is_none_or(|port| endpoint.service_ports.contains(&port))
                });
                let first = self.encoder.offset();
                self.write_answers(wanted.clone().map(|endpoint| &endpoint.srv), rotation)?;
                if self.head.truncation {
                    return Ok(());
                }
                self.write_srv_targets(rotate_records(wanted, rotation), first)
            }
            _ => Ok(()),
        }
    }

    /// Writes as many records as fit.
    fn write_answers<'a, I>(&mut self, records: I, rotation: usize) -> Result<(), ProtoError>
    where
        I: IntoIterator<Item = &'a EncodedRecord, IntoIter: Clone>,
    {
        for record in rotate_records(records.into_iter(), rotation) {
            if !self.write_record(QUESTION_NAME_OFFSET, record)? {
                self.head.truncation = true;
                break;
            }
            self.counts.answers += 1;
        }
        Ok(())
    }

    /// Adds the A and AAAA records of the SRV targets to the additional section. `at` is the offset
    /// of the first SRV record in the response. Addresses that do not fit are left out, and clients
    /// query them separately.
    fn write_srv_targets<'a>(
        &mut self,
        endpoints: impl Iterator<Item = &'a super::service::EndpointRecords>,
        mut at: usize,
    ) -> Result<(), ProtoError> {
        let mut last = None;
        for endpoint in endpoints {
            // Offset of the target's name in this SRV record. It follows the owner name (a 2-byte
            // pointer), the fixed fields, and 6 bytes of priority, weight and port.
            let target = at + 2 + EncodedRecord::DATA_OFFSET + 6;
            at += 2 + endpoint.srv.bytes().len();
            // Write each IP address only once. The endpoints are sorted, so those with the same IP
            // address are adjacent.
            if last.replace(endpoint.ip) == Some(endpoint.ip) {
                continue;
            }
            if target > POINTER_OFFSET_MAX || !self.write_record(target, &endpoint.address)? {
                break;
            }
            self.counts.additionals += 1;
        }
        Ok(())
    }

    /// Writes a record, with its owner's name as a pointer to the offset `owner`. Returns whether
    /// it fits.
    fn write_record(&mut self, owner: usize, record: &EncodedRecord) -> Result<bool, ProtoError> {
        let bytes = record.bytes();
        if self.encoder.offset() + 2 + bytes.len() > self.max_len {
            return Ok(false);
        }
        let pointer = u16::try_from(owner & POINTER_OFFSET_MAX).unwrap_or_default() | 0xc000;
        self.encoder.emit_u16(pointer)?;
        self.encoder.emit_vec(bytes)?;
        Ok(true)
    }
}

/// Yields the items cyclically from index `rotation`, each once and at most `ANSWER_RECORDS_MAX`.
fn rotate_records<T>(
    items: impl Iterator<Item = T> + Clone,
    rotation: usize,
) -> impl Iterator<Item = T> {
    let count = items.clone().count();
    let first = rotation.checked_rem(count).unwrap_or_default();
    items
        .cycle()
        .skip(first)
        .take(count.min(ANSWER_RECORDS_MAX))
}
