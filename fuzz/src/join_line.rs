//! The lines of hosts and guests.

use data_encoding::BASE64URL_NOPAD;
use keys::{
    guest_line::GuestJoinLine,
    token::{JoinToken, TOKEN_PREFIX},
};

/// Takes the input as a line, and as the content of one: a fuzzer would not find the checksum.
pub fn run(input: &[u8]) {
    let checked = [input, &crc32fast::hash(input).to_be_bytes()].concat();
    check(&format!(
        "{TOKEN_PREFIX}{}",
        BASE64URL_NOPAD.encode(&checked)
    ));
    check(&String::from_utf8_lossy(input));
}

fn check(line: &str) {
    let (host, guest) = (JoinToken::parse(line), GuestJoinLine::parse(line));
    assert!(
        host.is_err() || guest.is_err(),
        "a guest's line admits a host"
    );
    if let Ok(host) = host {
        assert_eq!(JoinToken::parse(&host.encode()).ok(), Some(host));
    }
    if let Ok(guest) = guest {
        let again = GuestJoinLine::parse(&guest.encode()).expect("it reads what it writes");
        assert_eq!(again.encode(), guest.encode());
    }
}
