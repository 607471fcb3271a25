//! The packets between a stand-in and the proxy.

use net::linux::stand_in::Message;

/// An accepted packet has the same meaning when it is written again.
pub fn run(input: &[u8]) {
    if let Some(message) = Message::parse(&String::from_utf8_lossy(input)) {
        assert_eq!(Message::parse(&message.to_string()), Some(message));
    }
}
