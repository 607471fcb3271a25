//! Subscription to the API's server-sent events, with an incremental parser for the part of the
//! format that agents use.
//!
//! Specification: "event stream interpretation" in the HTML standard. The field `retry` and a byte
//! order mark are not supported, as agents send neither.

use std::time::Duration;

use net::http_client::StreamingResponse;

/// Read timeout of the event stream, after which the connection counts as lost: three heartbeat
/// intervals of 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum length of an event in bytes: ten times the size of an event that lists 10,000 hosts. A
/// longer event is an error as soon as it exceeds this limit.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// One server-sent event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServerSentEvent {
    /// ID of the event; empty if it has none.
    pub(crate) id: String,
    /// Event type (field `event`).
    pub(crate) name: String,
    /// Lines of the field `data`, joined.
    pub(crate) data: String,
}

/// An open event stream.
pub(crate) struct Subscription {
    response: StreamingResponse,
    events: EventParser,
}

impl Subscription {
    pub(crate) fn new(response: StreamingResponse) -> Self {
        let events = EventParser::default();
        Self { response, events }
    }

    /// Reads more of the stream, and returns the events that are now complete. The error says why
    /// the stream has ended. Cancel safe.
    pub(crate) async fn next_events(&mut self) -> Result<Vec<ServerSentEvent>, String> {
        match tokio::time::timeout(IDLE_TIMEOUT, self.response.next_chunk()).await {
            Ok(Ok(Some(piece))) => self.events.feed(&piece).map_err(|error| error.to_string()),
            Ok(Ok(None)) => Err("the agent closed it".to_owned()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("no data for {} s", IDLE_TIMEOUT.as_secs())),
        }
    }
}

/// Parser state of a stream.
#[derive(Debug, Default)]
struct EventParser {
    line: Vec<u8>,
    pending: ServerSentEvent,
}

/// Error for a server-sent event that is longer than `EVENT_BYTES_MAX`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("an event is longer than {EVENT_BYTES_MAX} bytes")]
struct EventTooLong;

impl EventParser {
    /// Parses the next bytes and returns the events that they complete.
    fn feed(&mut self, bytes: &[u8]) -> Result<Vec<ServerSentEvent>, EventTooLong> {
        let mut events = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                let line = String::from_utf8_lossy(&line);
                events.extend(self.handle_line(line.lines().next().unwrap_or_default()));
            }
        }
        if self.line.len() + self.pending.data.len() > EVENT_BYTES_MAX {
            return Err(EventTooLong);
        }
        Ok(events)
    }

    /// Handles one line. Returns the pending event if the line is empty, which ends an event.
    fn handle_line(&mut self, line: &str) -> Option<ServerSentEvent> {
        if line.is_empty() {
            let event = std::mem::take(&mut self.pending);
            return (!event.data.is_empty() || !event.name.is_empty()).then_some(event);
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "id" if !value.contains('\0') => value.clone_into(&mut self.pending.id),
            "event" => value.clone_into(&mut self.pending.name),
            "data" => {
                if !self.pending.data.is_empty() {
                    self.pending.data.push('\n');
                }
                self.pending.data.push_str(value);
            }
            // Ignore SSE comment lines, which serve as heartbeats, and fields that only a newer
            // agent sends.
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: &str, name: &str, data: &str) -> ServerSentEvent {
        ServerSentEvent {
            id: id.to_owned(),
            name: name.to_owned(),
            data: data.to_owned(),
        }
    }

    const STREAM: &str = "id: 1f-0\r\nevent: hello\r\ndata: {\"a\":\r\ndata: 1}\r\n\r\n:\n\n\
                          event:change\nid:1f-1\ndata:{}\n\ndata: x\n\nevent: reset\n\nid: 2";

    #[test]
    fn events_do_not_depend_on_chunk_boundaries() {
        let wanted = [
            event("1f-0", "hello", "{\"a\":\n1}"),
            event("1f-1", "change", "{}"),
            event("", "", "x"),
            event("", "reset", ""),
        ];
        for size in 1..STREAM.len() {
            let mut events = EventParser::default();
            let pieces = STREAM.as_bytes().chunks(size);
            let parsed = Vec::from_iter(pieces.flat_map(|piece| events.feed(piece).unwrap()));
            assert_eq!(parsed, wanted, "{size}");
        }
    }

    #[test]
    fn endless_event_is_an_error() {
        // An unterminated line, and data without the empty line that ends the event.
        let longest = &*"x".repeat(EVENT_BYTES_MAX);
        for (line, data, piece) in [(longest, "", "x"), ("", longest, "data: x\n")] {
            let (line, pending) = (line.into(), event("", "", data));
            let mut events = EventParser { line, pending };
            assert_eq!(events.feed(b""), Ok(Vec::new()));
            assert_eq!(events.feed(piece.as_bytes()), Err(EventTooLong));
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(pieces in proptest::collection::vec(proptest::collection::vec(0_u8..=255, 0..40), 0..8)) {
            let mut events = EventParser::default();
            for piece in pieces {
                let _ = events.feed(&piece);
            }
        }
    }
}
